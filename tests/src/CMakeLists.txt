# src_test(<name> <pattern> [options of tersum_test]): the program src_<name>_test, of those tests that no earlier one has taken.
file(GLOB_RECURSE left CONFIGURE_DEPENDS RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} *_test.cpp)
function(src_test name pattern)
  set(sources ${left})
  list(FILTER sources INCLUDE REGEX ${pattern})
  list(REMOVE_ITEM left ${sources})
  set(left ${left} PARENT_SCOPE)
  tersum_test(src_${name}_test ${ARGN} SOURCES ${sources}
    LIBS tersum_runtime tersum_transport_support tersum_test_numbers nlohmann_json::nlohmann_json)
endfunction()

if(TARGET tersum_cuda)
  src_test(device_specs ^device/specs LABELS gpu long)
  target_compile_definitions(src_device_specs_test PRIVATE TERSUM_COMPRESSORS_PAGE="${PROJECT_SOURCE_DIR}/docs/reference/compressors.md")
  src_test(device ^device/ MANY LABELS gpu long)  # they skip where there is no GPU
  set_source_files_properties(device/by_host_test.cpp PROPERTIES COMPILE_DEFINITIONS TERSUM_STORED_FOLDER="${PROJECT_SOURCE_DIR}/tests/compatibility/stored/gpus")
endif()
list(FILTER left EXCLUDE REGEX ^device/)
src_test(collectives ^collectives/ MANY EVERYDAY WITH_LONG)
src_test(delta ^delta/ TOGETHER EVERYDAY)
src_test(exchange ^exchange/ MANY EVERYDAY WITH_LONG)
src_test(fetch ^fetch/ TOGETHER EVERYDAY)
src_test(sums ^sums/ TOGETHER EVERYDAY)
src_test(runtime_slow ^runtime/slow LABELS cpu no_sanitizers long)
# A test starts up to two jobs, and device_job.hpp gives each five minutes.
src_test(runtime_processes ^runtime/processes LABELS cpu multiprocess TIMEOUT 630)
src_test(runtime ^runtime/)
src_test(main . TOGETHER EVERYDAY)
set(c_programs c_api_program.c c_parameters_program.c)  # what a C program sees
target_sources(src_main_test PRIVATE ${c_programs})
set_source_files_properties(${c_programs} PROPERTIES COMPILE_OPTIONS "-std=c99;-pedantic" SKIP_PRECOMPILE_HEADERS ON)
