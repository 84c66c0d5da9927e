# With TERSUM_SIMGPU this folder stands in for cuda/: it makes the simulated CUDA runtime, and tersum_cuda on top of it.
find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)
find_library(SIMGPU_BOOST_CONTEXT boost_context)
find_program(SIMGPU_NVCC nvcc PATHS /usr/local/cuda/bin)
cmake_path(GET SIMGPU_NVCC PARENT_PATH toolkit)
find_path(SIMGPU_CUDA_HEADERS cuda_runtime_api.h HINTS ${toolkit}/../include /usr/local/cuda/include)
if(NOT SIMGPU_CUDA_HEADERS OR NOT SIMGPU_BOOST_CONTEXT)
  message(FATAL_ERROR "The simulated GPU needs the headers of CUDA 13 (-DSIMGPU_CUDA_HEADERS=FOLDER) and Boost.Context "
    "(libboost-context-dev).")
endif()
install(CODE "message(FATAL_ERROR \"This build runs on a simulated GPU and is for tests only: install another one.\")")

cmake_path(GET CMAKE_CURRENT_SOURCE_DIR PARENT_PATH simgpu_dir)
file(GLOB_RECURSE sources CONFIGURE_DEPENDS *.cpp)
add_library(simgpu SHARED ${sources})
target_include_directories(simgpu PUBLIC ${simgpu_dir}/include)
target_include_directories(simgpu SYSTEM PUBLIC ${SIMGPU_CUDA_HEADERS})
target_compile_definitions(simgpu INTERFACE TERSUM_SIMULATED_GPU)
target_compile_options(simgpu PRIVATE -O2 -g1 -Wno-sign-conversion)
target_link_libraries(simgpu PRIVATE tersum_options Threads::Threads ${SIMGPU_BOOST_CONTEXT} ${CMAKE_DL_LIBS})
target_link_options(simgpu PRIVATE LINKER:--version-script=${CMAKE_CURRENT_SOURCE_DIR}/symbols.map LINKER:-z,nodelete)
add_library(CUDA::cudart_static ALIAS simgpu)

set(SIMGPU_REWRITTEN ${PROJECT_BINARY_DIR}/rewritten CACHE INTERNAL "")
set(SIMGPU_REWRITE ${Python3_EXECUTABLE} ${simgpu_dir}/rewrite.py CACHE INTERNAL "")

# simgpu_rewrite(<list>): replaces each .cu and .cuh file in the list by its rewritten copy.
function(simgpu_rewrite list)
  list(GET SIMGPU_REWRITE 1 script)
  set(result)
  foreach(source IN LISTS ${list})
    if(source MATCHES "\\.cuh?$")
      file(RELATIVE_PATH name ${PROJECT_SOURCE_DIR} ${source})
      string(REGEX REPLACE "\\.cu$" ".cu.cpp" copy ${SIMGPU_REWRITTEN}/${name})
      add_custom_command(OUTPUT ${copy} COMMAND ${SIMGPU_REWRITE} ${source} ${copy} DEPENDS ${source} ${script})
      set(level -O1)
      if(name MATCHES "^cuda/(collectives|compressed)/")  # hundreds of kernels
        set(level -Og)
      endif()
      if(name MATCHES "^cuda/(delta/|core/kernel_copy|compressors/gather|twins/sparse/)")  # ledger/ counts their accesses
        # Unrolled loops keep arrays in registers, where nothing is counted.
        set(level -O3 -fsanitize=kernel-address --param=asan-instrumentation-with-call-threshold=0
          --param=asan-stack=0 --param=asan-globals=0)
      endif()
      # nvcc gives the warnings for these files.
      set_source_files_properties(${copy} PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON SKIP_PRECOMPILE_HEADERS ON
        COMPILE_OPTIONS "-iquote${SIMGPU_REWRITTEN};-w;-fno-strict-aliasing;${level}")
      set(source ${copy})
    endif()
    list(APPEND result ${source})
  endforeach()
  set(${list} ${result} PARENT_SCOPE)
endfunction()

file(GLOB_RECURSE sources CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/cuda/*.cpp ${PROJECT_SOURCE_DIR}/cuda/*.cu
  ${PROJECT_SOURCE_DIR}/cuda/*.cuh)
simgpu_rewrite(sources)
# plant_faults.py replaces this file.
set_source_files_properties(${PROJECT_SOURCE_DIR}/cuda/collectives/peer_probe.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
tersum_room(cuda SOURCES ${sources} ROOMS compressors LIBS simgpu)
target_compile_options(tersum_cuda PRIVATE -O1)
