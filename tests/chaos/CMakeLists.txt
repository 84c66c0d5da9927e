# Ranks that work, and a driver that throws faults at them.
add_executable(chaos_rank rank.cpp fault.cpp mix.cpp report.cpp training.cpp)
target_link_libraries(chaos_rank PRIVATE tersum::tersum tersum_test_numbers tersum_options)
target_include_directories(chaos_rank PRIVATE ${PROJECT_SOURCE_DIR}/tests)
add_executable(chaos_steady steady.cpp)
target_link_libraries(chaos_steady PRIVATE tersum::tersum tersum_options)

find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)
add_test(NAME chaos.short
  COMMAND Python3::Interpreter -B ${CMAKE_CURRENT_SOURCE_DIR}/chaos.py $<TARGET_FILE_DIR:chaos_rank> --faults 60 --seed 17)
set_tests_properties(chaos.short PROPERTIES LABELS "multiprocess;no_sanitizers" TIMEOUT 300 PROCESSORS 2)
add_test(NAME chaos.strangers
  COMMAND Python3::Interpreter -B ${CMAKE_CURRENT_SOURCE_DIR}/strangers.py $<TARGET_FILE_DIR:chaos_steady> --connections 1000)
set_tests_properties(chaos.strangers PROPERTIES LABELS "multiprocess;long" TIMEOUT 300 PROCESSORS 2)
if(NOT TERSUM_SANITIZE)  # its ranks are in Python
  add_test(NAME chaos.elastic COMMAND Python3::Interpreter -B ${CMAKE_CURRENT_SOURCE_DIR}/elastic.py ${PROJECT_BINARY_DIR}
    --events 30 --seed 3 --heartbeat-ms 2500)
  add_test(NAME chaos.stragglers COMMAND Python3::Interpreter -B ${CMAKE_CURRENT_SOURCE_DIR}/elastic.py ${PROJECT_BINARY_DIR}
    --events 20 --seed 4 --heartbeat-ms 2500 --grace-ms 40)
  set_tests_properties(chaos.elastic chaos.stragglers PROPERTIES LABELS "multiprocess;no_sanitizers" TIMEOUT 400 PROCESSORS 2)
  tersum_long(chaos.elastic chaos.stragglers)
endif()
