# tersum-plan: its files, its reasoning, and the program.
if(TERSUM_TOOLS)
  set(plan ${PROJECT_SOURCE_DIR}/src/tools/plan)
  tersum_test(plan_test
    SOURCES trace_file_test.cpp forecast_test.cpp saved_tables_test.cpp sync_forecast_test.cpp
            ${plan}/trace_file.cpp ${plan}/timeline_file.cpp ${plan}/csv.cpp ${plan}/table.cpp
            ${plan}/sync_forecast.cpp
    LIBS tersum_text_file tersum_runtime nlohmann_json::nlohmann_json LABELS cpu long)

  find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)
  add_test(NAME plan.tersum_plan COMMAND Python3::Interpreter ${CMAKE_CURRENT_SOURCE_DIR}/tersum_plan_test.py
    $<TARGET_FILE:tersum-plan> $<TARGET_FILE:tersum-run>)
  set_tests_properties(plan.tersum_plan PROPERTIES LABELS "cpu;multiprocess;long" TIMEOUT 300)
  if(TERSUM_SANITIZE)  # The other file starts the planner more than a hundred times.
    tersum_pytest(plan ${CMAKE_CURRENT_SOURCE_DIR}/test_plan_repeats.py)
  endif()
endif()
