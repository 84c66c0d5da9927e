tersum_pytest(torch.launcher .)
