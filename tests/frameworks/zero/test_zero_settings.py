"""Under DeepSpeed, Tersum follows a changed timeout, and names settings that differ."""

import datetime
import os

import pytest
import tersum.torch
import torch.distributed as dist
from engines import ENVIRONMENT, Net, engine_of, train
from rank_processes import run_ranks
from tersum.torch import _launcher

pytestmark = pytest.mark.long


def differ_and_lower(me):
    engine, store = engine_of(Net(), 2), dist.distributed_c10d._get_default_store()
    with pytest.raises(ValueError, match='rank 0 has compressor="none", and rank 1 "preset:lean"'):
        tersum.torch.compress(engine, "preset:lean" * me.rank)
    tersum.torch.compress(engine, "preset:lean")
    train(engine, [1, 2])
    dist.barrier()
    change = getattr(dist, "set_timeout", None) or dist.distributed_c10d._set_pg_timeout
    change(datetime.timedelta(milliseconds=250), engine.seq_data_parallel_group)
    if me.rank == 1:
        with pytest.raises(RuntimeError, match="within the timeout of 250 ms"):
            engine.backward(engine(4))
        store.set("step", "has failed")
    store.wait(["step"])


def test_compressors_must_agree_and_a_lowered_timeout_holds():
    run_ranks(differ_and_lower, hosts="ab", backend="gloo", environment=ENVIRONMENT)


def half_launched(me):
    if me.rank == 1:
        os.environ["TERSUM_JOIN_TIMEOUT_MS"] = "300"
        _launcher.install()
    dist.init_process_group("gloo")
    engine = engine_of(Net(), 3)
    if me.rank == 1:
        with pytest.raises(RuntimeError, match="rank 0 started without Tersum's patches"):
            engine(1)
    dist.barrier()


def test_a_host_without_the_launcher_is_named():
    run_ranks(half_launched, hosts="ab", backend=None, environment=ENVIRONMENT)
