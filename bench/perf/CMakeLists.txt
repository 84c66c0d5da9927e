# Everything of tersum-perf but its main(), so that tests can check the checker.
add_library(tersum_perf_core STATIC
  buffers.cpp charts.cpp check.cpp environment.cpp options.cpp problem.cpp report.cpp sweep.cpp timing.cpp values.cpp
  compressed/calls.cpp compressed/measure.cpp compressed/specs.cpp compressed/tensors.cpp
  links/measure.cpp links/pairs.cpp links/probe.cpp links/table.cpp links/verdict.cpp)
target_sources(tersum_perf_core PRIVATE $<IF:$<TARGET_EXISTS:tersum_cuda>,gpu/device.cpp;gpu/nccl.cpp,gpu/no_device.cpp>)
target_link_libraries(tersum_perf_core
  PUBLIC nlohmann_json::nlohmann_json ${tersum_fmt} PRIVATE tersum_options CLI11::CLI11 ${CMAKE_DL_LIBS})
target_link_libraries(tersum_perf_core PUBLIC $<COMPILE_ONLY:tersum_runtime>)
if(TARGET tersum_cuda)
  target_link_libraries(tersum_perf_core PRIVATE tersum_nccl_loader)
endif()
target_include_directories(tersum_perf_core PUBLIC ${PROJECT_SOURCE_DIR}/bench)
target_compile_options(tersum_perf_core PRIVATE "${TERSUM_QUICK_BUILD}")
set_source_files_properties(buffers.cpp values.cpp compressed/tensors.cpp  # loops over tensors
  PROPERTIES COMPILE_OPTIONS $<$<CONFIG:Release>:-O2>)

# With -n it starts its own ranks, as tersum-run does.
add_executable(tersum-perf main.cpp)
target_link_libraries(tersum-perf PRIVATE tersum_perf_core tersum_launcher tersum_shared_runtime tersum_options)

# The same measurements behind the command line of nccl-tests.
add_executable(tersum-nccl-tests nccl_tests/command.cpp nccl_tests/main.cpp nccl_tests/table.cpp)
target_link_libraries(tersum-nccl-tests
  PRIVATE tersum_perf_core tersum_launcher tersum_shared_runtime tersum_options CLI11::CLI11)
target_compile_options(tersum-nccl-tests PRIVATE "${TERSUM_QUICK_BUILD}")
install(TARGETS tersum-perf tersum-nccl-tests RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR})
