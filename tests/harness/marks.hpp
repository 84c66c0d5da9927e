// Marks that move a GoogleTest test to the long tier. Other tests have the tier of their program.
//
//   MARK(kLong);                      the next test of this file
//   MARK_ONLY(kLong, "2");            the next test, with these parameters
//   MARK_BUT(kLong, "2", "qint*");    the next test, with all other parameters
//   MARK_FILE(kLong);                 all tests of this file
//   MARK_SUITE(kLong, "Device/*");    the typed tests that this file instantiates
//
// A test program takes --marked=long or --unmarked=long. It fails if a mark names a parameter that
// its test lacks.
#pragma once

#include <initializer_list>

namespace tersum::marks {

/// Only `.ci/run --long` runs the test.
inline constexpr const char* kLong = "long";

/// Says which tests a mark is for.
enum class Reach { Test, OnlyParameters, OtherParameters, File, Suite };

/// Records a mark. The patterns are like a shell's. Returns true.
bool add(const char* name, Reach reach, const char* file, int line,
         std::initializer_list<const char*> patterns = {});

}  // namespace tersum::marks

#define TERSUM_MARK_NAME(counter) TERSUM_MARK_JOINED(counter)
#define TERSUM_MARK_JOINED(counter) kIsMarked##counter
#define TERSUM_MARK(name, reach, ...)                                                      \
  [[maybe_unused]] static const bool TERSUM_MARK_NAME(__COUNTER__) = ::tersum::marks::add( \
      ::tersum::marks::name, ::tersum::marks::Reach::reach, __FILE__, __LINE__, {__VA_ARGS__})

#define MARK(name) TERSUM_MARK(name, Test, )
#define MARK_ONLY(name, ...) TERSUM_MARK(name, OnlyParameters, __VA_ARGS__)
#define MARK_BUT(name, ...) TERSUM_MARK(name, OtherParameters, __VA_ARGS__)
#define MARK_FILE(name) TERSUM_MARK(name, File, )
#define MARK_SUITE(name, ...) TERSUM_MARK(name, Suite, __VA_ARGS__)
