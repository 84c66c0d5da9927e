# tersum-compare --tasks language, and the example that shares its model.
tersum_pytest(torch.language . SOAK "test_the_example or test_the_command or test_a_misspelt or no_task")
