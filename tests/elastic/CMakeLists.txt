# Jobs whose ranks come and go. tests/chaos/elastic.py throws faults at them.
tersum_test(elastic_test MANY SOURCES agreement_test.cpp job_test.cpp laggards_test.cpp team_test.cpp world.cpp
  LIBS tersum_runtime LABELS cpu long)
tersum_test(elastic_common_state_test SOURCES common_state_test.cpp LIBS tersum_runtime LABELS cpu long)
