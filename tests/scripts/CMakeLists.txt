# Tests of pictures are skipped if this Python lacks matplotlib.
add_test(NAME scripts.self_test
  COMMAND ${TERSUM_TORCH_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/scripts_test.py ${PROJECT_SOURCE_DIR})
set_tests_properties(scripts.self_test PROPERTIES LABELS cpu TIMEOUT 300)
add_test(NAME scripts.plots
  COMMAND ${TERSUM_TORCH_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/plot_test.py ${PROJECT_SOURCE_DIR})
set_tests_properties(scripts.plots PROPERTIES LABELS cpu TIMEOUT 300)
tersum_pytest(scripts.lint test_lint.py)  # its Python has scripts/lint/requirements.txt installed
tersum_pytest(scripts.test test_test_scripts.py)
tersum_pytest(scripts.rerun test_rerun.py)
tersum_pytest(scripts.gpu test_gpu_scripts.py)
tersum_pytest(scripts.sleeping_sharded test_sleeping_sharded.py)
tersum_pytest(scripts.harm test_harm.py)
tersum_pytest(scripts.charts test_charts.py)  # and matplotlib and tqdm
tersum_pytest(scripts.setup test_setup.py)
tersum_pytest(scripts.demo test_demo_script.py SOAK emulation)
