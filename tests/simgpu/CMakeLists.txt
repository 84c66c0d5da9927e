# Tests of the simulated GPU itself, and of the GPU code on it. Labels:
#   gpu      all of them, with cuda_test and src_device_test: scripts/test_simgpu.sh runs them on 1, 2, 4 and 8 GPUs
#   choice   those that every CI run takes: scripts/test.sh simgpu
if(NOT TERSUM_SIMGPU)
  return()
endif()
add_subdirectory(torch)
set(tests ${PROJECT_SOURCE_DIR}/tests)

set(sources ${CMAKE_CURRENT_SOURCE_DIR}/simulator_test.cu)
simgpu_rewrite(sources)
add_executable(simulator_test ${sources})
target_link_libraries(simulator_test PRIVATE tersum_cuda GTest::gtest GTest::gtest_main)
add_test(NAME simgpu.simulator COMMAND simulator_test)
set_tests_properties(simgpu.simulator PROPERTIES LABELS "gpu;choice" TIMEOUT 120)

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
target_link_options(tersum_planted PRIVATE LINKER:--version-script=${PROJECT_SOURCE_DIR}/src/tersum.map LINKER:-z,nodelete)
set_target_properties(tersum_planted PROPERTIES OUTPUT_NAME tersum LIBRARY_OUTPUT_DIRECTORY ${planted}/lib UNITY_BUILD OFF)

# simgpu_planted(<name> <fault> <symptom>): a test that simgpu.peers passes must show the symptom with that fault.
add_executable(planted_test ${tests}/src/device/peer_access_test.cpp)
target_link_libraries(planted_test PRIVATE planted_code tersum_options tersum_transport_support tersum_test_numbers
  nlohmann_json::nlohmann_json GTest::gmock GTest::gtest_main)
target_include_directories(planted_test PRIVATE ${tests})
target_compile_options(planted_test PRIVATE -O0)
function(simgpu_planted name fault symptom)
  add_test(NAME simgpu.planted_${name} COMMAND planted_test --gtest_filter=PeerAccess.OneBrokenDirection*)
  set_tests_properties(simgpu.planted_${name} PROPERTIES LABELS choice TIMEOUT 600 PASS_REGULAR_EXPRESSION "${symptom}"
    ENVIRONMENT "TERSUM_SPIN_US=0;SIMGPU_DRIVER=12040;PLANTED_FAULT=${fault}")
endfunction()
simgpu_planted(driver "a call needs driver 570" "cudaErrorCallRequiresNewerDriver.*FAILED")
simgpu_planted(peers "peer access is trusted" "the results differ from a sound host.*FAILED")

add_custom_target(simgpu_tests)
add_dependencies(simgpu_tests simulator_test cuda_test src_device_test simgpu_torch tersum tersum_planted tersum-run tersum-server
  planted_test tersum-info tersum-plan)

# simgpu_choice(<name> <program> <variables> <filter>...): some tests of a program that the label gpu runs whole.
function(simgpu_choice name program variables)
  string(JOIN : filter ${ARGN})
  add_test(NAME simgpu.${name} COMMAND ${program} --gtest_filter=${filter})
  set_tests_properties(simgpu.${name} PROPERTIES LABELS choice TIMEOUT 600 COST 40
    ENVIRONMENT "TERSUM_SPIN_US=0;${variables}")
endfunction()

simgpu_choice(compressors cuda_test SIMGPU_DEVICES=1
  Cards.* Foundation.* *Gather* DeviceCompressor* Random.DeviceCompressors* *AnyAlignment/* *StepAfterStep/qint_ef
  *StepAfterStep/topk_ef *StepAfterStep/sign_ef *DecodesWhatTheCpuEncoded/*_ef_momentum_0_9 *DeviceLean*
  *DeviceCompressorBytes*/lean)
simgpu_choice(collectives cuda_test SIMGPU_DEVICES=4
  *InPackets/2 *InLines/3 *ThroughQueues/4 *Alternate/* *AGraph* PeerLimits.* *EndsWhatRuns *ASilentRank* *NaNAndInfinity* PeerTest.Maps*
  *eager_killed *PeerDeath* *ForEveryMethod/2 Random.Collectives*)
simgpu_choice(turing cuda_test "SIMGPU_DEVICES=2;SIMGPU_CAPABILITY=75;SIMGPU_NVLINK=0;SIMGPU_REVERSE=1;SIMGPU_DRIVER=13000"
  Cards.* *ForEveryMethod/2 *PassesOnWhatIsNotFinite/2 *Alternate/2 *StepAfterStep/qint_ef DeviceTopK.NeedsNoState)
simgpu_choice(calls src_device_test SIMGPU_DEVICES=4
  Device.* DeviceContext.* HostPair.* DevicePieces.* StreamMarks.* *DeviceLoss.* *CollectivesWork/* *DeviceMessages.*/0)
simgpu_choice(peers src_device_test SIMGPU_DEVICES=4 PeerAccess.* PeerAccessByHost.*)
simgpu_choice(exchanges src_device_test SIMGPU_DEVICES=4
  *DeviceGradients.* *GivesTheBitsOfTheHost/*_fp32_3 *GivesTheBitsOfTheHost/qint* *GivesTheBitsOfTheHost/lean* DeviceThreeSteps.ThreeHosts DeviceByHost.* *DeviceSkip.* DeviceDelta.*
  Few/*/0)

# simgpu_pytest(<name> <labels> <arguments of pytest>...)
function(simgpu_pytest name labels)
  tersum_pytest(simgpu.${name} --device simgpu ${ARGN})
  set_tests_properties(simgpu.${name} PROPERTIES LABELS "${labels}" PROCESSORS 1)
  set_property(TEST simgpu.${name} APPEND PROPERTY ENVIRONMENT TERSUM_SPIN_US=0)
endfunction()

simgpu_pytest(device "gpu;choice" test_simgpu_device.py)
simgpu_pytest(shared_card "gpu;choice" test_shared_card.py test_graphs.py test_hand_back.py)
simgpu_pytest(old_driver choice test_old_driver.py)
set_property(TEST simgpu.old_driver APPEND PROPERTY ENVIRONMENT SIMGPU_LIBRARY=$<TARGET_FILE:simgpu>
  SIMGPU_CUDA_HEADERS=${SIMGPU_CUDA_HEADERS})
simgpu_pytest(main_job "gpu;choice" test_broken_peers.py -k main_job)
simgpu_pytest(broken_peers gpu test_broken_peers.py -k "not main_job")
simgpu_pytest(torch "gpu;choice" ${tests}/torch/gpu -o pythonpath=${tests}/torch/gpu
  test_planted_faults.py::test_a_race_between_hooks_is_seen LONG)
simgpu_pytest(timeline "gpu;choice" test_timeline.py)
simgpu_pytest(ledger "gpu;choice" test_ledger.py -k "not (2x1 or 2x4 or memory)" LONG)
simgpu_pytest(check "gpu;choice" ${tests}/check/test_check.py)
simgpu_pytest(compressed gpu ${tests}/torch/compressed)
simgpu_pytest(combinations gpu ${tests}/torch/combinations)
simgpu_pytest(horovod gpu ${tests}/horovod/gpu)
simgpu_pytest(elastic gpu ${tests}/elastic LONG
  -k "one_process or hundredth or unused_parameter or test_hosts or stay_on_the_gpu or (other_members and ef21)")
simgpu_pytest(planted_faults gpu test_planted_faults.py LONG)
set_property(TEST simgpu.planted_faults PROPERTY FIXTURES_REQUIRED)
set_property(TEST simgpu.planted_faults PROPERTY ENVIRONMENT
  PYTHONPATH=${planted}/python:${tests}/torch/gpu:${python_startup} TORCH_EXTENSIONS_DIR=${planted}/extensions)

add_test(NAME simgpu.chaos COMMAND ${TERSUM_TORCH_PYTHON} -B ${tests}/chaos/elastic.py ${PROJECT_BINARY_DIR}
  --device simgpu --events 15 --seed 3 --heartbeat-ms 2500)
set_tests_properties(simgpu.chaos PROPERTIES LABELS gpu TIMEOUT 400 PROCESSORS 2 COST 50 FIXTURES_REQUIRED torch_module
  ENVIRONMENT "PYTHONPATH=${PROJECT_BINARY_DIR}/python;TORCH_EXTENSIONS_DIR=${PROJECT_BINARY_DIR}/tests/torch/extensions;TERSUM_SPIN_US=0")

simgpu_pytest(ledger_in_full gpu test_ledger.py -k "(2x1 or 2x4) and not memory" LONG)
simgpu_pytest(ledger_memory gpu test_ledger.py -k memory LONG)

# The tests that the release preset runs on CPUs. A suite leaves out what the choice for CI has taken from it.
set(lean "test_lean.py and not link and not residuals_move")
simgpu_pytest(lean "gpu;choice" ${tests}/torch/gradients/test_lean.py -k "${lean}")
simgpu_pytest(reducer gpu ${tests}/torch/gradients/test_reducer.py LONG)
simgpu_pytest(gradients gpu ${tests}/torch/gradients -k "not test_reducer.py and not (${lean})" LONG)
set(zero "test_zero_window.py and (counts or offload or waiting)")
simgpu_pytest(zero "gpu;choice" ${tests}/frameworks/test_zero_window.py -k "${zero}")
simgpu_pytest(deepspeed gpu ${tests}/frameworks/test_zero_window.py ${tests}/frameworks/test_zero3.py
  ${tests}/frameworks/test_zero_accumulation.py ${tests}/frameworks/test_auto_in_frameworks.py -k "not (${zero})" LONG)
set_tests_properties(simgpu.zero simgpu.deepspeed PROPERTIES SKIP_RETURN_CODE 77)
set(delta "test_delta_weights.py and (prefetching or plain_fsdp)")
simgpu_pytest(delta "gpu;choice" ${tests}/torch/sharding/test_delta_weights.py -k "${delta}")
set(accumulation "frozen and not share")
simgpu_pytest(accumulation "gpu;choice" ${tests}/torch/sharding/test_local_accumulation.py -k "${accumulation}")
simgpu_pytest(accumulation_in_full gpu ${tests}/torch/sharding/test_local_accumulation.py -k "not (${accumulation})" LONG)
simgpu_pytest(sharding gpu ${tests}/torch/sharding LONG
  -k "not (test_huge_tensors.py or test_local_accumulation.py or (${delta}))")
set_tests_properties(simgpu.ledger_memory simgpu.gradients simgpu.deepspeed simgpu.accumulation_in_full simgpu.sharding
  PROPERTIES TIMEOUT 2400)
simgpu_pytest(launcher gpu ${tests}/torch/launcher/test_loop.py -m on_gpus)
string(JOIN " or " slow fills micro_batches fsdp1 zero overrules side_stream)
set(brief "not (${slow}) or ddp-ab or (micro_batches and ddp) or offloaded_optimizer")
simgpu_pytest(auto "gpu;choice" ${tests}/torch/launcher/test_auto_on_gpus.py -k "${brief}")
simgpu_pytest(auto_in_full gpu ${tests}/torch/launcher/test_auto_on_gpus.py -k "not (${brief})" LONG)
simgpu_pytest(trial "gpu;choice" ${tests}/torch/launcher/test_trial.py -k "fault or borrows")
simgpu_pytest(auto_main_job "gpu;choice" test_main_job.py -k "not small_cards" LONG)
simgpu_pytest(small_cards gpu test_main_job.py -k small_cards LONG)
set(brief "usual-zero3 or zero3-bf16 or fsdp2-fp32 or (large_model and 2-)")
simgpu_pytest(memory_bound "gpu;choice" test_memory_bound.py -k "${brief}")
simgpu_pytest(memory_bound_in_full gpu test_memory_bound.py -k "not (${brief})" LONG)
set_tests_properties(simgpu.small_cards simgpu.auto_in_full PROPERTIES TIMEOUT 2400)
simgpu_pytest(settings gpu ${tests}/torch/settings/test_timeouts.py -m on_gpus)
simgpu_pytest(language gpu ${tests}/torch/language -m on_gpus)
simgpu_pytest(sync gpu ${tests}/torch/sync)
simgpu_pytest(membership gpu ${tests}/torch/membership)
simgpu_pytest(differential gpu ${tests}/torch/differential)
