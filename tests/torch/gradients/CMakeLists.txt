# tests/torch/settings has the timeouts of Tersum's own backend.
tersum_pytest(torch.gradients . LONG
  SOAK "test_overlap_habits.py or test_sharded_gradients.py or test_momentum_of_compressors.py or test_the_timeout_is_that_of_the_group[tersum]")
