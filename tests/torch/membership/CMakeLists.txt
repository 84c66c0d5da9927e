# reconfigure() and shrink_group() of torch.distributed.
tersum_pytest(torch.membership .)
