"""TERSUM_AUTO on a cluster without RDMA, whose ranks each have a container."""

import ctypes
import faulthandler
import os
import subprocess
import sys
from pathlib import Path

import pytest
from rank_processes import collect_until
from tersum.torch import _link
from tersum.torch._attach.lines import rdma
from unchanged import LEAN, TAKEN, run, train, wrapped

pytestmark = pytest.mark.long

CLONE_NEWUSER = 0x10000000
MUNMAP = 'ctypes.string_at(ctypes.CDLL("libc.so.6").munmap, 12).hex()'


def enter_user_namespace(rank):
    faulthandler.cancel_dump_traceback_later()  # Only a process with one thread may enter one.
    collect_until(lambda: len(os.listdir("/proc/self/task")) == 1)
    assert ctypes.CDLL(None).unshare(CLONE_NEWUSER) == 0


def trains(rank):
    train(wrapped("ddp"), range(2))
    return ctypes.string_at(ctypes.CDLL("libc.so.6").munmap, 12).hex()


def test_ranks_in_separate_user_namespaces_are_taken_over():
    if subprocess.run(["unshare", "--user", "true"], check=False).returncode != 0:
        pytest.skip("this process can make no user namespace")
    assert TAKEN in run(trains, auto=LEAN, hosts="aabb", before=enter_user_namespace).said


@pytest.mark.skipif(bool(_link.rdma_ports()), reason="RDMA needs UCX's hooks")
def test_a_takeover_leaves_munmap_as_it_was():
    command = [sys.executable, "-I", "-S", "-c", f"import ctypes; print({MUNMAP})"]
    outcome = run(trains, auto=LEAN, hosts="aab")
    assert TAKEN in outcome.said
    assert set(outcome.results) == {subprocess.check_output(command, text=True).strip()}


def test_the_advice_on_efa_names_its_plugin(monkeypatch, tmp_path):
    (device := tmp_path / "rdmap16s27/device").mkdir(parents=True)
    (device / "driver").symlink_to(Path("../../bus/pci/drivers/efa"))
    monkeypatch.setattr(_link, "_RDMA_DEVICES", tmp_path)
    monkeypatch.setattr(rdma, "_DEVICE_FILES", tmp_path)
    monkeypatch.setattr(ctypes, "CDLL", lambda name: None)  # libibverbs is there.
    assert "NCCL_IB_HCA" in rdma._remedy("NCCL", "mlx5_0:1")
    monkeypatch.setenv("NCCL_IB_DISABLE", "1")
    advice = rdma._remedy("NCCL", "rdmap16s27:1")
    assert "aws-ofi-nccl" in advice and "NCCL_IB" not in advice
