# fully_shard(): HSDP, overlap, other meshes, sync() between replicas, quantised weights.
tersum_pytest(torch.sharding . SOAK test_huge_tensors LONG)
