# Jobs whose ranks come and go. tests/chaos/elastic.py throws faults at them.
tersum_test(elastic_test MANY SOURCES agreement_test.cpp job_test.cpp laggards_test.cpp team_test.cpp world.cpp
  LIBS tersum_runtime)
if(NOT TERSUM_SANITIZE)
  tersum_pytest(torch.elastic . SOAK "test_hosts or (same_bits and not plain)")
endif()
tersum_test(elastic_common_state_test SOURCES common_state_test.cpp LIBS tersum_runtime)
