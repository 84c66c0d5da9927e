# Jobs on hosts that are namespaces of this machine. The tests skip without root.
if(TERSUM_SANITIZE OR NOT TERSUM_TOOLS OR TERSUM_SIMGPU)
  return()
endif()

if(TERSUM_NVTX_INCLUDE_DIR)
  add_library(cluster_nvtx_tool MODULE nvtx_tool.cpp)
  target_link_libraries(cluster_nvtx_tool PRIVATE tersum_options)
  target_compile_options(cluster_nvtx_tool PRIVATE "-idirafter${TERSUM_NVTX_INCLUDE_DIR}")
endif()

foreach(subject joining sites secrets monitoring)
  tersum_pytest(cluster.${subject} test_${subject}.py)
  set_tests_properties(cluster.${subject} PROPERTIES PROCESSORS 1)  # they mostly wait
endforeach()
