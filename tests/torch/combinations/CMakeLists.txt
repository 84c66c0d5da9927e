tersum_pytest(torch.combinations . LONG)
tersum_soak(torch.combinations)
