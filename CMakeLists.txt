cmake_minimum_required(VERSION 4.4)
set(version_header ${CMAKE_CURRENT_SOURCE_DIR}/include/tersum/version.hpp)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${version_header})
file(STRINGS ${version_header} numbers REGEX "^#define TERSUM_VERSION_")
string(REGEX MATCHALL "[0-9]+" numbers "${numbers}")
list(JOIN numbers . numbers)
project(tersum VERSION ${numbers} LANGUAGES C CXX
  DESCRIPTION "Gradient compression and communication scheduling for distributed deep learning")

option(TERSUM_TESTS "Build the tests" ${PROJECT_IS_TOP_LEVEL})
option(TERSUM_BENCH "Build the component benchmarks" OFF)
option(TERSUM_EXAMPLES "Build the examples" ${PROJECT_IS_TOP_LEVEL})
option(TERSUM_TOOLS "Build tersum-run, tersum-perf and the other tools" ON)
option(TERSUM_QUICK "Hardly optimise code without loops over tensors (for developers)" OFF)
option(TERSUM_SIMGPU "Run the GPU code on the simulated GPU of tests/simgpu (for tests only)" OFF)
option(TERSUM_SPDLOG_HEADER_ONLY "Compile spdlog and fmt in, and need neither at run time" OFF)
set(TERSUM_CUDA AUTO CACHE STRING "Build the GPU room: AUTO (if nvcc is found), ON or OFF")
set(TERSUM_SANITIZE "" CACHE STRING "Sanitizers, as for -fsanitize=: address,undefined or thread")

list(APPEND CMAKE_MODULE_PATH ${CMAKE_CURRENT_SOURCE_DIR}/cmake)
include(GNUInstallDirs)
include(TersumOptions)
include(TersumDependencies)

# One target per room; each links only what docs/design/architecture.md allows it to include.
add_library(tersum_include INTERFACE)
target_include_directories(tersum_include INTERFACE
  $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}/include>
  $<INSTALL_INTERFACE:${CMAKE_INSTALL_INCLUDEDIR}>)
target_compile_features(tersum_include INTERFACE cxx_std_20)  # nvcc and users' programs read these headers, too

add_subdirectory(compressors)
add_subdirectory(scheduler)
add_subdirectory(transport)
if(TERSUM_SIMGPU)
  add_subdirectory(tests/simgpu/runtime)
elseif(CUDAToolkit_FOUND)
  add_subdirectory(cuda)
endif()
if(TARGET tersum_cuda)  # for the one header that reads NCCL's settings
  target_include_directories(tersum_cuda PRIVATE ${TERSUM_ROOMS_DIR}/transport)
endif()
add_subdirectory(src)
if(TERSUM_EXAMPLES)
  add_subdirectory(examples)
endif()
if(TERSUM_TOOLS OR TERSUM_BENCH)
  add_subdirectory(bench)
endif()
if(TERSUM_TESTS)
  enable_testing()
  add_subdirectory(tests)
endif()
include(TersumInstall)
