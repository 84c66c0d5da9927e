find_package(GTest REQUIRED)
include(GoogleTest)
add_compile_options("${TERSUM_QUICK_BUILD}")  # the tests themselves
# Without absolute paths in __FILE__, another clone finds the tests' objects in ccache.
add_compile_options("$<$<COMPILE_LANGUAGE:CXX>:-fmacro-prefix-map=${PROJECT_SOURCE_DIR}/=>")
if(TERSUM_SANITIZE MATCHES undefined)
  add_compile_options(-fno-sanitize=undefined)  # likewise; what they test has its checks
endif()

# Environment of tests under sanitizers, for binaries started by hand, too. UCX patches madvise() when it is loaded, and its
# patch, called while a thread ends, is too late for TSan. The filters leave out what only repeats the same: on more data, with
# other numbers of ranks than 3 and 4, or (threads) on both transports at once.
set(environment)
set(repeated "*OfOneGibibyte*:*_1:*_2:*_5:*_8:*_9:*/1Ranks:*/5Ranks:*/8Ranks")
if(TERSUM_SANITIZE MATCHES thread)
  # Long tests of arithmetic or of how much is sent. They have one thread, or threads that do what they do in other tests.
  string(JOIN : no_races *LargeCounts* *ForSmallCounts* *MayHaveVeryMany* With/CompressedExchange*_4 */ReduceOfType.* *ConvertsSixteenBit*
    *NeverSendsMore* *CrossEachLink* *ManySlicesThatEndAtOnce* *SmallMessagesPassLargeOnes* *KeepsTheOrderOfMessages*
    ElasticSimulation* ElasticAgreement*)
  set(environment "UCX_MEM_EVENTS=n" "GTEST_FILTER=-*/ucx_auto*:${no_races}:${repeated}")
elseif(TERSUM_SANITIZE MATCHES address)
  set(environment "LSAN_OPTIONS=suppressions=${PROJECT_SOURCE_DIR}/cmake/sanitizers/lsan.supp"
    "GTEST_FILTER=-${repeated}")
endif()

# What all test programs include is compiled once.
file(CONFIGURE OUTPUT headers.cpp CONTENT "")
add_executable(tersum_test_headers ${CMAKE_CURRENT_BINARY_DIR}/headers.cpp)
target_link_libraries(tersum_test_headers PRIVATE tersum_options GTest::gtest GTest::gmock GTest::gtest_main)
foreach(header gmock/gmock.h gtest/gtest.h chrono condition_variable filesystem fstream future random ranges span thread)
  target_precompile_headers(tersum_test_headers PRIVATE "$<$<COMPILE_LANGUAGE:CXX>:<${header}$<ANGLE-R>>")
endforeach()

# The main() of the test programs, which knows the marks of harness/marks.hpp.
add_library(tersum_test_main STATIC harness/main.cpp)
target_link_libraries(tersum_test_main PUBLIC GTest::gtest GTest::gmock PRIVATE tersum_options)
target_include_directories(tersum_test_main PUBLIC ${CMAKE_CURRENT_SOURCE_DIR})

# Inputs and expected results, element by element: most of many a test's time, and nothing for a sanitizer to find.
add_library(tersum_test_numbers STATIC src/numbers.cpp)
target_link_libraries(tersum_test_numbers PRIVATE tersum_include tersum_options)
target_include_directories(tersum_test_numbers PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
target_compile_options(tersum_test_numbers PRIVATE -O2 -fno-sanitize=all)

# All that the tests with the label `everyday` need. `scripts/test.sh` builds and runs only these.
add_custom_target(everyday_tests)

# All that the everyday and CI tiers need: every target of the tree, except those that only_for_long_tier() names.
add_custom_target(ci_tests)

function(only_for_long_tier)
  set_property(GLOBAL APPEND PROPERTY long_tier_targets ${ARGN})
endfunction()

function(add_to_ci_tests directory)
  get_property(targets DIRECTORY ${directory} PROPERTY BUILDSYSTEM_TARGETS)
  get_property(long_tier_targets GLOBAL PROPERTY long_tier_targets)
  list(REMOVE_ITEM targets ci_tests ${long_tier_targets})
  if(targets)
    add_dependencies(ci_tests ${targets})
  endif()
  get_property(subdirectories DIRECTORY ${directory} PROPERTY SUBDIRECTORIES)
  foreach(subdirectory IN LISTS subdirectories)
    add_to_ci_tests(${subdirectory})
  endforeach()
endfunction()

# tersum_test(<name> SOURCES ... LIBS ... [LABELS cpu|gpu|multiprocess|no_sanitizers|long ...] [PROCESSES n] [TIMEOUT seconds]):
# one GoogleTest binary, every test of it a CTest test (discovered when tests run, so that building stays cheap).
# MANY: so many small tests in one thread that starting a process for each would take longer than they do. They run in a few
# processes. So do all tests under sanitizers, which take long to start. TOGETHER: the same for tests that compute little.
# The tests run in CI, unless EVERYDAY or the label `long` names another tier. With MANY or TOGETHER, WITH_LONG says that
# some have the mark kLong. Those run as <name>.long.N.
function(tersum_test name)
  cmake_parse_arguments(TEST "MANY;TOGETHER;EVERYDAY;WITH_LONG" "PROCESSES;TIMEOUT" "SOURCES;LIBS;LABELS" ${ARGN})
  if(NOT TEST_LABELS)
    set(TEST_LABELS cpu)
  endif()
  set(long_labels ${TEST_LABELS} long)
  if(TEST_EVERYDAY)
    list(APPEND TEST_LABELS everyday)
    add_dependencies(everyday_tests ${name})
  endif()
  if(NOT TEST_PROCESSES)
    set(TEST_PROCESSES 1)
  endif()
  if(NOT TEST_TIMEOUT)
    set(TEST_TIMEOUT 120)
  endif()
  if(TERSUM_SANITIZE AND no_sanitizers IN_LIST TEST_LABELS)
    return()  # it would not be run
  endif()
  add_executable(${name} ${TEST_SOURCES})
  if(long IN_LIST TEST_LABELS)
    only_for_long_tier(${name})
    set(TEST_TOGETHER TRUE)  # CTest cannot list the cases of a program that CI has not built.
  endif()
  target_link_libraries(${name} PRIVATE ${TEST_LIBS} tersum_options tersum_test_main)
  target_precompile_headers(${name} REUSE_FROM tersum_test_headers)
  if(TEST_MANY)  # they compute what they expect, element by element
    target_compile_options(${name} PRIVATE $<$<NOT:$<CONFIG:Debug>>:-O1>)
  endif()
  if(TEST_MANY OR TEST_TOGETHER OR TERSUM_SANITIZE)
    set(processes 4)
    set(timeout 900)
    if(multiprocess IN_LIST TEST_LABELS)
      set(timeout 180)  # a forked child can hang in a lock of the sanitizer
    endif()
    foreach(index RANGE 1 ${processes})
      math(EXPR shard "${index} - 1")
      set(names ${name}.${index})
      if(TEST_WITH_LONG AND NOT TERSUM_SANITIZE)
        add_test(NAME ${name}.${index} COMMAND ${name} --unmarked=long)
        add_test(NAME ${name}.long.${index} COMMAND ${name} --marked=long)
        list(APPEND names ${name}.long.${index})
      else()
        add_test(NAME ${name}.${index} COMMAND ${name})
      endif()
      set_tests_properties(${names} PROPERTIES LABELS "${long_labels}" TIMEOUT ${timeout} PROCESSORS ${TEST_PROCESSES} COST 10
        ENVIRONMENT "${environment};GTEST_TOTAL_SHARDS=${processes};GTEST_SHARD_INDEX=${shard}")
      set_tests_properties(${name}.${index} PROPERTIES LABELS "${TEST_LABELS}")
    endforeach()
    return()
  endif()
  gtest_discover_tests(${name} DISCOVERY_MODE PRE_TEST DISCOVERY_TIMEOUT 60
    PROPERTIES TIMEOUT ${TEST_TIMEOUT} PROCESSORS ${TEST_PROCESSES})
  # Not with the properties above: a list of labels would not survive gtest_discover_tests().
  set(labels_file ${CMAKE_CURRENT_BINARY_DIR}/${name}_labels.cmake)
  file(WRITE ${labels_file} "if(${name}_TESTS)
  set_tests_properties(\${${name}_TESTS} PROPERTIES LABELS \"${TEST_LABELS}\")
endif()
")
  set_property(DIRECTORY APPEND PROPERTY TEST_INCLUDE_FILES ${labels_file})
endfunction()

find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)
set(python ${Python3_EXECUTABLE})
if(DEFINED ENV{TERSUM_TORCH_PYTHON})
  set(python $ENV{TERSUM_TORCH_PYTHON})
endif()
set(TERSUM_TORCH_PYTHON ${python} CACHE FILEPATH "A Python that has PyTorch; what needs that is skipped without")

# tersum_long(<test>...): these belong to the long tier.
function(tersum_long)
  set_property(TEST ${ARGN} APPEND PROPERTY LABELS long)
endfunction()

# tersum_everyday(<test>...): these are everyday tests. Add the targets that they need to everyday_tests.
function(tersum_everyday)
  set_property(TEST ${ARGN} APPEND PROPERTY LABELS everyday)
endfunction()

include(harness/Pytest.cmake)

# Every folder with a CMakeLists.txt is a part of the suite.
file(GLOB parts CONFIGURE_DEPENDS ${tests}/*/CMakeLists.txt ${tests}/torch/*/CMakeLists.txt)
foreach(part IN LISTS parts)
  get_filename_component(folder ${part} DIRECTORY)
  if(TERSUM_SANITIZE MATCHES thread AND NOT folder MATCHES "/(elastic|src|transport)$")
    continue()  # one thread only, or processes: TSan has nothing to see
  endif()
  add_subdirectory(${folder})
endforeach()
if(NOT TERSUM_SANITIZE AND NOT TERSUM_SIMGPU)
  add_cpu_pytest_suites()
endif()
add_to_ci_tests(${PROJECT_SOURCE_DIR})
