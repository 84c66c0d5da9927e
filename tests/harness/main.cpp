// The main() of the test programs. It chooses tests by their marks.
#include <fnmatch.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <iostream>
#include <set>
#include <stdexcept>
#include <string>
#include <vector>

#include "harness/marks.hpp"

namespace tersum::marks {
namespace {

using Tests = std::vector<const testing::TestInfo*>;

struct Mark {
  std::string name;
  Reach reach;
  std::string file;
  int line;
  std::vector<std::string> patterns;
};

std::vector<Mark>& all_marks() {
  static std::vector<Mark> marks;
  return marks;
}

Tests all_tests() {
  Tests tests;
  const testing::UnitTest& program = *testing::UnitTest::GetInstance();
  for (int index = 0; index < program.total_test_suite_count(); ++index) {
    const testing::TestSuite& suite = *program.GetTestSuite(index);
    for (int test = 0; test < suite.total_test_count(); ++test)
      tests.push_back(suite.GetTestInfo(test));
  }
  return tests;
}

/// Returns the first test below the mark, once for each of its parameters.
Tests next_test(const Mark& mark, Tests tests) {
  std::erase_if(tests,
                [&](auto* one) { return one->file() != mark.file || one->line() < mark.line; });
  if (tests.empty()) return tests;
  const int line = std::ranges::min(tests, {}, &testing::TestInfo::line)->line();
  std::erase_if(tests, [&](auto* one) { return one->line() != line; });
  return tests;
}

/// Returns whether a pattern of the mark fits the test's parameter, or its suite.
bool fits(const Mark& mark, const std::string& pattern, const testing::TestInfo& test) {
  const std::string name = test.name();
  const std::string part =
      mark.reach == Reach::Suite ? test.test_suite_name() : name.substr(name.find('/') + 1);
  return ::fnmatch(pattern.c_str(), part.c_str(), 0) == 0;
}

/// Returns the tests that have the mark. Throws if it or one of its patterns is for no test.
Tests tests_with(const Mark& mark, Tests tests) {
  const std::string place = mark.file + ":" + std::to_string(mark.line);
  if (mark.reach == Reach::File)
    std::erase_if(tests, [&](auto* one) { return one->file() != mark.file; });
  else if (mark.reach != Reach::Suite)
    tests = next_test(mark, tests);
  if (tests.empty()) throw std::invalid_argument(place + ": no test follows this mark.");
  if (mark.patterns.empty()) return tests;
  std::set<const testing::TestInfo*> fitting;
  for (const std::string& pattern : mark.patterns) {
    const auto is_fit = [&](auto* one) { return fits(mark, pattern, *one); };
    if (std::ranges::none_of(tests, is_fit))
      throw std::invalid_argument((place + ": this mark names no test with ").append(pattern));
    std::ranges::copy_if(tests, std::inserter(fitting, fitting.end()), is_fit);
  }
  const bool wants_others = mark.reach == Reach::OtherParameters;
  std::erase_if(tests, [&](auto* one) { return fitting.contains(one) == wants_others; });
  return tests;
}

/// Adds the tests that have the mark to those that the filter excludes, or else all other tests.
void choose(const std::string& name, bool wants_marked) {
  const Tests tests = all_tests();
  std::set<const testing::TestInfo*> marked;
  for (const Mark& mark : all_marks()) {
    const Tests found = tests_with(mark, tests);
    if (mark.name == name) marked.insert(found.begin(), found.end());
  }
  std::string& filter = testing::GTEST_FLAG(filter);
  if (filter.find('-') == std::string::npos) filter += '-';
  for (const testing::TestInfo* test : tests)
    if (marked.contains(test) != wants_marked)
      filter.append(":").append(test->test_suite_name()).append(".").append(test->name());
}

/// GoogleTest prints its filter, which may have thousands of names now, before it runs the tests.
class ShortenFilter : public testing::EmptyTestEventListener {
  void OnTestProgramStart(const testing::UnitTest& /*program*/) override {
    testing::GTEST_FLAG(filter) = given_;
  }

  std::string given_ = testing::GTEST_FLAG(filter);
};

}  // namespace

bool add(const char* name, Reach reach, const char* file, int line,
         std::initializer_list<const char*> patterns) {
  all_marks().push_back({name, reach, file, line, {patterns.begin(), patterns.end()}});
  return true;
}

}  // namespace tersum::marks

int main(int count, char** words) try {
  testing::InitGoogleMock(&count, words);
  testing::UnitTest::GetInstance()->listeners().Append(new tersum::marks::ShortenFilter);
  for (const std::string& word : std::vector<std::string>(words + 1, words + count)) {
    const std::string name = word.substr(word.find('=') + 1);
    if (word.starts_with("--marked=")) tersum::marks::choose(name, true);
    if (word.starts_with("--unmarked=")) tersum::marks::choose(name, false);
  }
  return RUN_ALL_TESTS();
} catch (const std::invalid_argument& error) {
  std::cerr << error.what() << '\n';
  return 2;
}
