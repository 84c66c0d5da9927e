# Tests of pictures are skipped if this Python lacks matplotlib.
add_test(NAME scripts.self_test
  COMMAND ${TERSUM_TORCH_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/scripts_test.py ${PROJECT_SOURCE_DIR})
set_tests_properties(scripts.self_test PROPERTIES LABELS cpu TIMEOUT 300)
add_test(NAME scripts.plots
  COMMAND ${TERSUM_TORCH_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/plot_test.py ${PROJECT_SOURCE_DIR})
set_tests_properties(scripts.plots PROPERTIES LABELS cpu TIMEOUT 300)
tersum_long(scripts.self_test scripts.plots)
