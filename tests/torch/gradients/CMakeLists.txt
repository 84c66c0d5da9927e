tersum_pytest(torch.gradients . LONG
  SOAK "test_overlap_habits.py or test_sharded_gradients.py or test_momentum_of_compressors.py")
