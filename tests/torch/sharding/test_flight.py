"""fully_shard() keeps a large gradient in flight only until the next module's is submitted."""

from unittest import mock

import pytest
import torch
from tersum.torch._gradients.shards.flight import Flight

pytestmark = pytest.mark.on_gpus


def test_a_small_module_after_a_large_one_frees_the_large_gradient():
    flight, delivered = Flight(), []
    cpu = torch.device("cpu")
    stages = [mock.Mock(is_scatter=True, unit=mock.Mock(device=cpu)) for _ in range(3)]
    with (
        mock.patch("tersum._torch_private.after_backward"),
        mock.patch.object(flight, "_add_result", lambda stage, _: delivered.append(stage)),
    ):
        for stage, size, done in zip(stages, (64 << 20, 8, 8), (0, 1, 1)):
            flight.add(stage, mock.Mock(whole=torch.empty(size, dtype=torch.uint8)), 1)
            assert delivered == stages[:done]
        flight.finish()
    assert delivered == stages
