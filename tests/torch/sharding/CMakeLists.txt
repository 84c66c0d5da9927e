# fully_shard(): HSDP, overlap, other meshes, sync() between replicas, quantised weights.
# Hosts of two ranks repeat the uneven and the three hosts of these tests, and on CPUs a share has only one place.
string(JOIN " or " repeats "(gradients_are_those_of_plain_fsdp and aabb)" "send_the_bytes_of_one[aabb]"
  "(frozen_layers_recomputation and fsdp1 and share)" "(small_budget and abc)")
tersum_pytest(torch.sharding . SOAK "test_huge_tensors or ${repeats}" LONG)
