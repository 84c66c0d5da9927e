# The GPU room. Its sources compile wherever the CUDA toolkit is; they need no GPU for that.
file(GLOB_RECURSE sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*.cpp ${CMAKE_CURRENT_SOURCE_DIR}/*.cu)
# Of the compressors, wire layouts and shared maths only: tests/architecture reads which headers these may be.
tersum_room(cuda SOURCES ${sources} ROOMS compressors LIBS CUDA::cudart_static)
# One by one: since 3.31 CMake would put kernels together, too, which makes the longest part of the build longer.
list(FILTER sources INCLUDE REGEX "\\.cu$")
set_source_files_properties(${sources} PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
# Shared maths is constexpr; kernels call it.
target_compile_options(tersum_cuda PRIVATE $<$<COMPILE_LANGUAGE:CUDA>:--expt-relaxed-constexpr>)
set_source_files_properties(twins/twins.cu twins/sparse/kernels.cu PROPERTIES COMPILE_OPTIONS --extended-lambda)
# 445: a type parameter that only the body of a lambda uses is no mistake.
target_compile_options(tersum_cuda PRIVATE $<$<COMPILE_LANGUAGE:CUDA>:-diag-suppress=445>)
