# tersum-perf: its checker is checked in one process, then it checks the collectives between processes.
if(NOT TARGET tersum-perf)
  return()
endif()
file(GLOB test_sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*_test.cpp)
if(NOT TARGET tersum_nccl_loader)
  list(FILTER test_sources EXCLUDE REGEX "/nccl_loader_test.cpp$")
endif()
foreach(source IN LISTS test_sources)
  get_filename_component(name ${source} NAME_WE)
  tersum_test(perf_${name} SOURCES ${source} LIBS tersum_perf_core $<TARGET_NAME_IF_EXISTS:tersum_nccl_loader> tersum_runtime
    LABELS cpu long)
endforeach()
target_sources(perf_check_test PRIVATE compressed_cases.cpp links_cases.cpp)  # Programs of their own would cost more.

find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)

# perf_run(<name> <ranks> <transport> <arguments of tersum-perf ...>): a job of so many processes. CI runs each
# collective once, one job in shared memory and one with a compressor.
function(perf_run name ranks transport)
  add_test(NAME perf.${name}.${transport}.${ranks}
    COMMAND Python3::Interpreter ${CMAKE_CURRENT_SOURCE_DIR}/perf_run.py $<TARGET_FILE:tersum-run>
      $<TARGET_FILE:tersum-perf> ${ranks} ${transport} ${ARGN})
  set_tests_properties(perf.${name}.${transport}.${ranks} PROPERTIES
    LABELS multiprocess TIMEOUT 300)
  if(NOT "${name}.${transport}.${ranks}" MATCHES "^([a-z]+\\.tcp\\.5|allreduce\\.shm\\.2|compressed\\.topk\\.shm\\.3)$")
    tersum_long(perf.${name}.${transport}.${ranks})
  endif()
endfunction()

set(small --min 4 --max 256K --factor 4 --iterations 2 --warmup 1)
set(tiny --min 4 --max 32K --factor 16 --iterations 1 --warmup 0)
foreach(transport tcp shm)
  foreach(ranks 2 5)
    foreach(collective allreduce reducescatter allgather allgatherv broadcast reduce alltoall alltoallv
            sendrecv barrier)
      perf_run(${collective} ${ranks} ${transport} ${collective} ${small})
    endforeach()
  endforeach()
  perf_run(allreduce 1 ${transport} allreduce ${small})
  perf_run(allreduce 8 ${transport} allreduce ${small})
  foreach(algorithm direct ring halving doubling)
    perf_run(allreduce.${algorithm} 5 ${transport} allreduce --algorithm ${algorithm} ${tiny})
  endforeach()
endforeach()
perf_run(broadcast.last_root 3 shm broadcast --root 2 ${tiny})
perf_run(reduce.last_root 3 shm reduce --root 2 --op max ${tiny})
foreach(compressor topk:ratio=0.01+ef qint:bits=4 none)
  string(REGEX REPLACE "[^a-z].*" "" method ${compressor})
  perf_run(compressed.${method} 3 shm allreduce --compressor ${compressor} ${tiny})
endforeach()

# All element types with all operators, in one test for each type.
foreach(dtype int8 uint8 int16 int32 int64 bool fp16 bf16 fp32 fp64)
  set(ops sum average min max product)
  if(dtype STREQUAL bool)
    list(REMOVE_ITEM ops average)
  endif()
  perf_run(allreduce.${dtype} 3 shm allreduce --dtype ${dtype} --each-op ${ops} -- ${tiny})
endforeach()

# A library as users build it, with a compressor from outside.
add_library(threshold MODULE ${PROJECT_SOURCE_DIR}/tests/out_of_tree/threshold/threshold.cpp)
target_link_libraries(threshold PRIVATE tersum)
add_test(NAME perf.command_line COMMAND Python3::Interpreter ${CMAKE_CURRENT_SOURCE_DIR}/command_line_test.py
  $<TARGET_FILE:tersum-run> $<TARGET_FILE:tersum-perf> $<TARGET_FILE:tersum> $<TARGET_FILE:threshold>)
set_tests_properties(perf.command_line PROPERTIES LABELS "multiprocess;long" TIMEOUT 300)

# The benchmark of components works for all of them; what it measures here means nothing.
add_test(NAME perf.components COMMAND tersum-bench --rounds 1 --seconds 0.000001 --load $<TARGET_FILE:threshold>)
set_tests_properties(perf.components PROPERTIES LABELS "cpu;long" TIMEOUT 300
  PASS_REGULAR_EXPRESSION "compressors/decode-add/above\\+ef .*join/connect/8 ranks ")
