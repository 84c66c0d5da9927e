# sync(), parameter_server() and Horovod's optimizer with models that change.
tersum_pytest(torch.sync . SOAK test_habits.py)
