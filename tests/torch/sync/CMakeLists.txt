# sync(), parameter_server() and Horovod's optimizer with models that change.
tersum_pytest(torch.sync . SOAK "test_habits.py or test_the_timeout_is_that_of_the_group[tersum]")
