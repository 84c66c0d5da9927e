"""Each rank of tersum.jax takes GPUs of its own."""

import os

import jax
import pytest
from rank_processes import run_ranks
from tersum._xla.devices import own_gpus, take_own_gpus


@pytest.mark.parametrize(
    ("ranks", "installed", "visible", "expected"),
    [
        (2, 2, None, [[0], [1]]),
        (2, 5, None, [[0, 1], [2, 3]]),
        (3, 2, None, [[0], [1], [0]]),
        (2, 8, "4,6", [[0], [1]]),
        (2, 8, "4", [[], []]),
        (2, 8, "0,1,2,3", [[], []]),
        (1, 8, None, [[]]),
        (2, 0, None, [[], []]),
    ],
)
def test_the_ranks_of_a_host_divide_its_gpus(ranks, installed, visible, expected):
    common = {"LOCAL_WORLD_SIZE": str(ranks)}
    common.update({"CUDA_VISIBLE_DEVICES": visible} if visible else {})
    found = [own_gpus({**common, "LOCAL_RANK": str(rank)}, installed) for rank in range(ranks)]
    assert found == expected


def choose(rank, devices):
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    os.environ.update(LOCAL_RANK=str(rank.rank), LOCAL_WORLD_SIZE="3")
    if rank.rank == 0:
        jax.config.update("jax_cuda_visible_devices", "2")
    if rank.rank == 2:
        jax.devices()
        with pytest.warns(UserWarning, match="before you create an array"):
            take_own_gpus(devices)
    else:
        take_own_gpus(devices)
    return jax.config.read("jax_cuda_visible_devices")


def test_jax_gets_the_choice_unless_it_has_one_or_has_started(tmp_path):
    for name in ("nvidia0", "nvidia1", "nvidia2", "nvidiactl"):
        (tmp_path / name).touch()
    assert run_ranks(choose, tmp_path, ranks=3, backend=None) == ["2", "1", "all"]
