# Tests of the simulated GPU itself, and of the GPU code on it. All have the label `gpu`, and CI runs those without the label `long`.
if(NOT TERSUM_SIMGPU)
  return()
endif()
add_subdirectory(torch)

set(sources ${CMAKE_CURRENT_SOURCE_DIR}/simulator_test.cu)
simgpu_rewrite(sources)
add_executable(simulator_test ${sources} nvml_test.cpp)
add_library(simulated_nvml SHARED nvml.cpp)
set_target_properties(simulated_nvml PROPERTIES OUTPUT_NAME nvidia-ml SOVERSION 1 CXX_VISIBILITY_PRESET default)
target_link_libraries(simulator_test PRIVATE tersum_cuda simulated_nvml GTest::gtest GTest::gtest_main)
add_test(NAME simgpu.simulator COMMAND simulator_test)
set_tests_properties(simgpu.simulator PROPERTIES LABELS gpu TIMEOUT 120)

# The kernels that read other hosts' bytes, with their tests, under the address and undefined-behaviour sanitizers.
set(kernels ${SIMGPU_REWRITTEN}/cuda/delta/changes.cu.cpp)
set_source_files_properties(${kernels} PROPERTIES GENERATED ON COMPILE_OPTIONS "-iquote${SIMGPU_REWRITTEN};-w;-fno-strict-aliasing")
add_executable(sanitized_changes_test ${kernels} ${tests}/cuda/delta/changes_test.cpp)
set_target_properties(sanitized_changes_test PROPERTIES UNITY_BUILD OFF)
target_link_libraries(sanitized_changes_test PRIVATE tersum_cuda tersum_test_main)
target_compile_options(sanitized_changes_test PRIVATE -O1 -g1 -fsanitize=address,undefined -fno-sanitize-recover=all)
target_link_options(sanitized_changes_test PRIVATE -fsanitize=address,undefined)
add_test(NAME simgpu.sanitized_changes COMMAND sanitized_changes_test)
# A kernel's threads are fibers, of whose stacks the sanitizer knows nothing.
set_tests_properties(simgpu.sanitized_changes PROPERTIES LABELS gpu TIMEOUT 300
  ENVIRONMENT ASAN_OPTIONS=detect_stack_use_after_return=0:detect_leaks=0)

# A copy of package and library with faults in them.
set(planted ${CMAKE_CURRENT_BINARY_DIR}/planted)
set(sources ${planted}/stream_mark.cpp ${planted}/peer_probe.cpp)
add_custom_target(plant_faults BYPRODUCTS ${sources} COMMAND ${Python3_EXECUTABLE}
  ${CMAKE_CURRENT_SOURCE_DIR}/plant_faults.py ${PROJECT_SOURCE_DIR} ${PROJECT_BINARY_DIR}/python ${planted})
add_library(planted_code OBJECT ${sources})
target_link_libraries(planted_code PUBLIC tersum_runtime)
set_target_properties(planted_code PROPERTIES UNITY_BUILD OFF)
add_library(tersum_planted SHARED $<FILTER:$<TARGET_OBJECTS:tersum_runtime>,EXCLUDE,stream_mark>)
target_link_libraries(tersum_planted PRIVATE planted_code)
target_link_options(tersum_planted PRIVATE LINKER:--version-script=${PROJECT_BINARY_DIR}/src/tersum.map LINKER:-z,nodelete)
set_target_properties(tersum_planted PROPERTIES OUTPUT_NAME tersum LIBRARY_OUTPUT_DIRECTORY ${planted}/lib UNITY_BUILD OFF)

# simgpu_planted(<name> <fault> <symptom>): a test that passes otherwise must show the symptom with that fault.
add_executable(planted_test ${tests}/src/device/peer_access_test.cpp)
target_link_libraries(planted_test PRIVATE planted_code tersum_options tersum_transport_support tersum_test_numbers
  nlohmann_json::nlohmann_json tersum_test_main)
target_compile_options(planted_test PRIVATE -O0)
function(simgpu_planted name fault symptom)
  add_test(NAME simgpu.planted_${name} COMMAND planted_test --gtest_filter=PeerAccess.OneBrokenDirection*)
  set_tests_properties(simgpu.planted_${name} PROPERTIES LABELS "gpu;long" TIMEOUT 600 PASS_REGULAR_EXPRESSION "${symptom}"
    ENVIRONMENT "TERSUM_SPIN_US=0;SIMGPU_DRIVER=12040;PLANTED_FAULT=${fault}")
endfunction()
simgpu_planted(driver "a call needs driver 570" "cudaErrorCallRequiresNewerDriver.*FAILED")
simgpu_planted(peers "peer access is trusted" "the results differ from a sound host.*FAILED")

# The preset's scripts build only these targets, which leave out the tests for CPUs.
add_custom_target(simgpu_ci_tests)
add_dependencies(simgpu_ci_tests simulator_test cuda_test src_device_test src_device_specs_test sanitized_changes_test
  simgpu_torch tersum tersum-run tersum-server tersum-info tersum-plan)
add_custom_target(simgpu_tests)
add_dependencies(simgpu_tests simgpu_ci_tests tersum_planted planted_test)

# simgpu_gtest(<name> <parts> <variables> <program>): the tests of a program that lack the mark kLong. The long tier runs it whole.
function(simgpu_gtest name parts variables program)
  foreach(part RANGE 1 ${parts})
    math(EXPR shard "${part} - 1")
    add_test(NAME simgpu.${name}.${part} COMMAND ${program} --unmarked=long)
    set_tests_properties(simgpu.${name}.${part} PROPERTIES LABELS gpu TIMEOUT 600 COST 40
      ENVIRONMENT "TERSUM_SPIN_US=0;GTEST_TOTAL_SHARDS=${parts};GTEST_SHARD_INDEX=${shard};${variables}")
  endforeach()
endfunction()

simgpu_gtest(kernels 2 SIMGPU_DEVICES=4 cuda_test)
simgpu_gtest(runtime 3 SIMGPU_DEVICES=4 src_device_test)
simgpu_gtest(specs 2 SIMGPU_DEVICES=2 src_device_specs_test)
simgpu_gtest(turing 1 "SIMGPU_DEVICES=2;SIMGPU_CAPABILITY=75;SIMGPU_NVLINK=0;NCCL_P2P_LEVEL=SYS;SIMGPU_REVERSE=1;SIMGPU_DRIVER=13000"
  cuda_test)
tersum_long(simgpu.turing.1)

add_test(NAME simgpu.chaos COMMAND ${TERSUM_TORCH_PYTHON} -B ${tests}/chaos/elastic.py ${PROJECT_BINARY_DIR}
  --device simgpu --events 15 --seed 3 --heartbeat-ms 2500)
set_tests_properties(simgpu.chaos PROPERTIES LABELS "gpu;long" TIMEOUT 400 PROCESSORS 2 COST 50 FIXTURES_REQUIRED torch_module
  ENVIRONMENT "PYTHONPATH=${PROJECT_BINARY_DIR}/python;TORCH_EXTENSIONS_DIR=${PROJECT_BINARY_DIR}/tests/torch/extensions;TERSUM_SPIN_US=0")

# CI has two pytest processes. The ranks of the first start with DeepSpeed and Transformers imported.
tersum_pytest(main_job . ${tests}/frameworks/zero ${tests}/torch/auto)
remaining_pytest_folders(folders)
tersum_pytest(layers ${folders})

# These tests need the package with planted faults.
set_property(TEST simgpu.test_planted_faults.long PROPERTY FIXTURES_REQUIRED)
set_property(TEST simgpu.test_planted_faults.long PROPERTY ENVIRONMENT
  PYTHONPATH=${planted}/python:${python_startup} TORCH_EXTENSIONS_DIR=${planted}/extensions)

set_tests_properties(simgpu.test_ledger.long simgpu.test_main_job.long simgpu.test_memory_bound.long
  PROPERTIES COST 1000)  # They have little code, but take longest.
