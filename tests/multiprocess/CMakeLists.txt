# tersum-run: its lines, and the whole program with real processes. tersum-info: its output.
if(TERSUM_TOOLS)
  tersum_test(multiprocess_run_output_test
    SOURCES run_output_test.cpp LIBS tersum_launcher tersum_settings Boost::headers nlohmann_json::nlohmann_json EVERYDAY)

  add_executable(multiprocess_join_program join_program.cpp)
  target_link_libraries(multiprocess_join_program PRIVATE tersum_transport tersum_options)
  tersum_test(multiprocess_tersum_run_test SOURCES tersum_run_test.cpp run_end_test.cpp LIBS tersum_include
    LABELS cpu multiprocess PROCESSES 2)
  target_compile_definitions(multiprocess_tersum_run_test PRIVATE TERSUM_RUN="$<TARGET_FILE:tersum-run>"
    TERSUM_JOIN_PROGRAM="$<TARGET_FILE:multiprocess_join_program>")
  add_dependencies(multiprocess_tersum_run_test tersum-run multiprocess_join_program)

  find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)
  add_test(NAME multiprocess.tersum_info
    COMMAND Python3::Interpreter ${CMAKE_CURRENT_SOURCE_DIR}/tersum_info_test.py $<TARGET_FILE:tersum-info>)
  set_tests_properties(multiprocess.tersum_info PROPERTIES LABELS cpu TIMEOUT 120)

  add_executable(multiprocess_parameter_program parameter_program.cpp)
  target_link_libraries(multiprocess_parameter_program PRIVATE tersum tersum_options)
  add_test(NAME multiprocess.parameter_servers
    COMMAND Python3::Interpreter ${CMAKE_CURRENT_SOURCE_DIR}/parameter_servers_test.py $<TARGET_FILE:tersum-server>
      $<TARGET_FILE:multiprocess_parameter_program>)
  set_tests_properties(multiprocess.parameter_servers PROPERTIES LABELS "cpu;multiprocess" TIMEOUT 240 PROCESSORS 2)
endif()

# As users have it: with the shared library.
add_executable(multiprocess_ending_program ending_program.cpp)
target_link_libraries(multiprocess_ending_program PRIVATE tersum tersum_options Threads::Threads)
add_executable(multiprocess_ending_dlclose_program ending_dlclose_program.cpp)  # loads the library itself
target_link_libraries(multiprocess_ending_dlclose_program PRIVATE tersum_include tersum_options dl)
tersum_test(multiprocess_ending_test SOURCES ending_test.cpp LIBS tersum_include LABELS cpu multiprocess PROCESSES 2)
target_compile_definitions(multiprocess_ending_test PRIVATE
  TERSUM_ENDING_PROGRAM="$<TARGET_FILE:multiprocess_ending_program>"
  TERSUM_DLCLOSE_PROGRAM="$<TARGET_FILE:multiprocess_ending_dlclose_program>"
  TERSUM_LIBRARY="$<TARGET_FILE:tersum>")
add_dependencies(multiprocess_ending_test multiprocess_ending_program multiprocess_ending_dlclose_program)
