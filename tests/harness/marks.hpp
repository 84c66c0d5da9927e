// Marks that say when a test of GoogleTest runs. A test without a mark runs in CI.
//
//   MARK(kSoak);                      the next test of this file
//   MARK_ONLY(kTuring, "2");          the next test, with these parameters
//   MARK_BUT(kSoak, "2", "qint*");    the next test, with all other parameters
//   MARK_FILE(kSoak);                 all tests of this file
//   MARK_SUITE(kSoak, "Device/*");    the typed tests that this file instantiates
//
// A test program takes --marked=NAME or --unmarked=NAME. It fails if a mark names a parameter that
// its test lacks.
#pragma once

#include <initializer_list>

namespace tersum::marks {

/// The test runs on simulated GPUs only before a release, by scripts/test_simgpu.sh.
inline constexpr const char* kSoak = "soak";
/// CI runs the test once more, on two simulated GPUs of compute capability 7.5 without NVLink.
inline constexpr const char* kTuring = "turing";
/// The test is no everyday test, although the others of its program are.
inline constexpr const char* kRest = "rest";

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
