tersum_pytest(torch.differential . LONG)
tersum_soak(torch.differential)
