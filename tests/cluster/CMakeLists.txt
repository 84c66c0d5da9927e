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

tersum_pytest(cluster.shared_machine test_shared_machine.py)
tersum_pytest(cluster.joining test_joining.py LONG SOAK "not (manuals_command or each_pair or two_containers or pods)")
tersum_pytest(cluster.monitoring test_monitoring.py LONG SOAK "torchfrtrace or (eight_ranks and stop)")
tersum_pytest(cluster.sites test_sites.py LONG SOAK "not (several_ranks or several_flows or forward_ports or traffic_class)")
tersum_pytest(cluster.secrets test_secrets.py SOAK "pytorch or has_the_store or ticket")
foreach(subject joining monitoring sites secrets)
  set_tests_properties(cluster.${subject} cluster.${subject}.soak PROPERTIES PROCESSORS 1)  # they mostly wait
endforeach()
