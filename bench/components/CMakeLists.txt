# tersum-bench: every component by itself.
find_package(benchmark REQUIRED)
add_executable(tersum-bench
  main.cpp changes.cpp compressors.cpp exchange.cpp join.cpp matcher.cpp reductions.cpp scheduler.cpp)
target_link_libraries(tersum-bench
  PRIVATE tersum_runtime tersum_options benchmark::benchmark nlohmann_json::nlohmann_json CLI11::CLI11
  ${tersum_fmt} ${CMAKE_DL_LIBS})
target_include_directories(tersum-bench PRIVATE ${PROJECT_SOURCE_DIR}/bench)
if(TERSUM_BENCH)
  tersum_control_code(tersum-bench)
else()  # the tests only look whether it works
  target_compile_options(tersum-bench PRIVATE "${TERSUM_QUICK_BUILD}")
endif()
install(TARGETS tersum-bench RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR})
