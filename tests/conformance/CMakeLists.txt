# The suite that runs over the registry of compressors, the out-of-tree examples included. The helpers
# serve the tests of single methods and the fuzz tests, too.
add_library(tersum_compressors_support STATIC compressors_support.cpp
  ${PROJECT_SOURCE_DIR}/tests/out_of_tree/threshold/threshold.cpp
  ${PROJECT_SOURCE_DIR}/tests/out_of_tree/fixed16/fixed16.cpp)
target_link_libraries(tersum_compressors_support PUBLIC tersum_compressors PRIVATE tersum_options)
target_include_directories(tersum_compressors_support PUBLIC ${PROJECT_SOURCE_DIR}/tests)

file(GLOB suites CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/compressors_*_test.cpp)
tersum_test(compressors_conformance_test SOURCES ${suites} LIBS tersum_compressors_support MANY EVERYDAY WITH_LONG)
