# Benchmarks: tersum-perf measures collectives between processes, the others single parts.
# What they measure is in libraries; the programs themselves are built in two thirds of the time with -O1.
add_compile_options($<$<AND:$<CONFIG:Release>,$<COMPILE_LANGUAGE:CXX>>:-O1>)
if(TARGET tersum_cuda)
  add_library(tersum_nccl_loader STATIC nccl_loader.cpp)
  target_link_libraries(tersum_nccl_loader PUBLIC CUDA::cudart_static PRIVATE tersum_options ${CMAKE_DL_LIBS})
  target_link_libraries(tersum_nccl_loader PUBLIC $<COMPILE_ONLY:tersum_cuda>)
  target_include_directories(tersum_nccl_loader PUBLIC ${CMAKE_CURRENT_SOURCE_DIR})
endif()
if(TERSUM_TOOLS)
  add_subdirectory(perf)
endif()
if(TERSUM_BENCH OR TERSUM_TESTS)
  add_subdirectory(components)
  add_subdirectory(loss)
endif()

# Benchmarks of the GPU room: one program per file.
if(TERSUM_BENCH AND TARGET tersum_cuda)
  find_package(benchmark REQUIRED)
  file(GLOB gpu_benches CONFIGURE_DEPENDS
    ${CMAKE_CURRENT_SOURCE_DIR}/*_cuda.cpp ${CMAKE_CURRENT_SOURCE_DIR}/*_cuda.cu)
  foreach(source IN LISTS gpu_benches)
    get_filename_component(name ${source} NAME_WE)
    add_executable(${name} ${source})
    target_link_libraries(${name} PRIVATE tersum_cuda tersum_options nlohmann_json::nlohmann_json
      benchmark::benchmark)
  endforeach()
  target_include_directories(changes_cuda PRIVATE ${PROJECT_SOURCE_DIR}/tests)  # Its weights are those of the tests.
endif()
