# tersum-compare --tasks language, and the example that shares its model.
tersum_pytest(torch.language .)
