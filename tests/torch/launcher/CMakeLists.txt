tersum_pytest(torch.trial test_trial.py test_networks.py SOAK a_fault_leaves)  # simgpu.trial plants the same faults
tersum_pytest(torch.launcher . --ignore=test_trial.py --ignore=test_networks.py LONG
  SOAK "compress_alike or a_rank_that_fails or without_a_compiler or test_clipping or test_habits or presets_of_sync or suggests_delta or many_moments or keep_their_state or a_slow_link or every_compressor or with_inductor")
