# One short training for each adapter; all the rest is a soak test. They skip where the frameworks are not installed.
if(TERSUM_SANITIZE OR NOT TERSUM_TOOLS)
  return()
endif()
string(JOIN " or " one_of_each test_the_adapter_does_what_the_launcher_does test_an_adapter_resumes_zero3
  test_results_are_exact_in_place test_jax_devices.py test_training_outlives "(crosses_the_link_once and (each or lightning))"
  "(test_auto_in and zero3-3)" test_auto_never_breaks_trainers.py test_muon_warning.py
  "(test_auto_only_looks.py and not on_all_ranks)")
set(zero tests/frameworks/test_zero3.py tests/frameworks/test_zero_weights.py tests/frameworks/test_zero_window.py
  tests/frameworks/test_zero_accumulation.py tests/frameworks/test_zero_hpz.py)
list(TRANSFORM zero PREPEND --ignore= OUTPUT_VARIABLE without_zero)
tersum_pytest(frameworks tests/frameworks ${without_zero} SOAK "not (${one_of_each})")
tersum_pytest(frameworks.zero_and_old ${zero} tests/compatibility/test_old_frameworks.py LONG)
tersum_soak_in_ci(frameworks.zero_and_old)
set_tests_properties(frameworks frameworks.soak frameworks.zero_and_old PROPERTIES SKIP_RETURN_CODE 77 WORKING_DIRECTORY ${PROJECT_SOURCE_DIR})
set_tests_properties(frameworks.soak PROPERTIES COST 500 TIMEOUT 2400)
