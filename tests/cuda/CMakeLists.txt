# The GPU room. Without a GPU every test skips and says so.
if(NOT TARGET tersum_cuda)
  return()
endif()
file(GLOB_RECURSE sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*_test.cpp ${CMAKE_CURRENT_SOURCE_DIR}/*_test.cu
  ${CMAKE_CURRENT_SOURCE_DIR}/*_support.cpp)
if(TERSUM_SIMGPU)
  simgpu_rewrite(sources)
endif()
# CI runs the tests without the mark kLong on the simulated GPU: see tests/simgpu/CMakeLists.txt.
tersum_test(cuda_test SOURCES ${sources} LIBS tersum_cuda tersum_compressors_support LABELS gpu long MANY)
