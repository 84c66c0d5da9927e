# Jobs on hosts that are namespaces of this machine. The tests skip without root.
if(TERSUM_SANITIZE OR NOT TERSUM_TOOLS OR TERSUM_SIMGPU)
  return()
endif()

if(TERSUM_NVTX_INCLUDE_DIR)
  add_library(cluster_nvtx_tool MODULE nvtx_tool.cpp)
  target_link_libraries(cluster_nvtx_tool PRIVATE tersum_options)
  target_compile_options(cluster_nvtx_tool PRIVATE "-idirafter${TERSUM_NVTX_INCLUDE_DIR}")
endif()

add_library(cluster_pretended_cores MODULE pretended_cores.c)
target_compile_definitions(cluster_pretended_cores PRIVATE _GNU_SOURCE)
target_link_libraries(cluster_pretended_cores PRIVATE ${CMAKE_DL_LIBS})

add_library(cluster_prctl_calls MODULE prctl_calls.c)
target_compile_definitions(cluster_prctl_calls PRIVATE _GNU_SOURCE)

tersum_pytest(cluster . PROCESSES 1)  # They mostly wait.
