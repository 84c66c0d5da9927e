file(GLOB_RECURSE sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*.cpp)
tersum_room(compressors SOURCES ${sources} LIBS PkgConfig::libhwy PkgConfig::libzstd ${CMAKE_DL_LIBS})
target_include_directories(tersum_compressors SYSTEM PRIVATE ${Boost_INCLUDE_DIRS})  # for text.cpp
# Highway compiles each of these once for every instruction set.
file(GLOB kernels ${CMAKE_CURRENT_SOURCE_DIR}/kernels/*.cpp)
set_source_files_properties(${kernels} PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
# Processors without SSE4 take the plain loops. Races do not depend on the width of vectors.
set(unused HWY_SSSE3)
if(TERSUM_QUICK AND EXISTS /proc/cpuinfo)  # Developers' builds also omit SSE4, and AVX-512 if it cannot run here.
  file(STRINGS /proc/cpuinfo has_avx512 REGEX " avx512bw" LIMIT_COUNT 1)
  string(APPEND unused "|HWY_SSE4")
  if(NOT has_avx512)
    string(APPEND unused "|HWY_AVX3")
  endif()
endif()
if(TERSUM_SANITIZE MATCHES thread)
  set(unused "HWY_SSSE3|HWY_SSE4|HWY_AVX3")
endif()
if(CMAKE_SYSTEM_PROCESSOR MATCHES "aarch64|arm64")  # the kernels need vectors whose size the compiler knows
  set(unused "HWY_SVE|HWY_SVE2|HWY_SVE_256|HWY_SVE2_128")
endif()
target_compile_definitions(tersum_compressors PUBLIC "HWY_DISABLED_TARGETS=(${unused})")
# Mixes the steps of vectors that go side by side; g++ would finish one after the other.
set_source_files_properties(kernels/codes.cpp kernels/small_floats.cpp PROPERTIES
  COMPILE_OPTIONS "$<$<CXX_COMPILER_ID:GNU>:-fschedule-insns>")
# Lets g++ vectorize loops that select between floating-point results. It changes no value.
set_source_files_properties(kernels/lean.cpp kernels/lean_columns.cpp PROPERTIES COMPILE_OPTIONS -fno-trapping-math)
# g++ 12 can optimise a loop's addresses into offsets from null. It then takes the function for one without effects, and
# silently drops its calls.
set_property(SOURCE ${kernels} APPEND PROPERTY COMPILE_OPTIONS "$<$<CXX_COMPILER_ID:GNU>:-fno-delete-null-pointer-checks>")
