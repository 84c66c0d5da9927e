# Bytes and texts from outside: fixed seeds, bounded work. Most useful in the asan-ubsan build.
file(GLOB decoders CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*_decoder*.cpp)
list(APPEND decoders ${PROJECT_SOURCE_DIR}/src/tools/input/text_file.cpp)
foreach(reader csv evidence table timeline_file trace_file)
  list(APPEND decoders ${PROJECT_SOURCE_DIR}/src/tools/plan/${reader}.cpp)
endforeach()
add_library(tersum_decoders STATIC ${decoders})
target_link_libraries(tersum_decoders PUBLIC tersum_compressors_support tersum_runtime
  PRIVATE tersum_options nlohmann_json::nlohmann_json)

if(TERSUM_SANITIZE MATCHES fuzzer)  # see scripts/fuzz.py
  add_executable(tersum_fuzzer fuzzer.cpp)
  target_link_libraries(tersum_fuzzer PRIVATE tersum_decoders tersum_options -fsanitize=fuzzer)
else()
  tersum_test(compressors_fuzz_test SOURCES compressors_payload_test.cpp compressors_text_test.cpp corpus_test.cpp
    limits_test.cpp
    LIBS tersum_decoders MANY LABELS cpu long)
  only_for_long_tier(tersum_decoders)
  target_compile_definitions(compressors_fuzz_test PRIVATE TERSUM_CORPUS="${CMAKE_CURRENT_SOURCE_DIR}/corpus.txt")
endif()
