tersum_pytest(torch.differential . LONG)
tersum_soak_in_ci(torch.differential)
