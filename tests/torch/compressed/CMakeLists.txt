tersum_pytest(torch.compressed .)
