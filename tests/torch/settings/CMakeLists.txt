tersum_pytest(torch.settings . SOAK "stopped or without_the_launcher_in or late_start")
