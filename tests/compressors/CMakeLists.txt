file(GLOB sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*_test.cpp)
tersum_test(compressors_test SOURCES ${sources} LIBS tersum_compressors_support MANY EVERYDAY)

# The twins for GPUs as loops: see cuda/twins/passes.cuh.
file(GLOB_RECURSE twins ${PROJECT_SOURCE_DIR}/cuda/twins/*.cpp ${PROJECT_SOURCE_DIR}/cuda/twins/*.cu)
set_source_files_properties(${twins} PROPERTIES LANGUAGE CXX)
target_sources(compressors_test PRIVATE ${twins})
target_include_directories(compressors_test PRIVATE ${TERSUM_ROOMS_DIR}/cuda)
