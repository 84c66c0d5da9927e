# The GPU room. Without a GPU every test skips and says so.
find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)
add_test(NAME cuda.spills COMMAND ${Python3_EXECUTABLE} -B ${CMAKE_CURRENT_SOURCE_DIR}/check_spills.py ${PROJECT_SOURCE_DIR})
set_tests_properties(cuda.spills PROPERTIES LABELS "cpu;long" SKIP_RETURN_CODE 77 TIMEOUT 300)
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
