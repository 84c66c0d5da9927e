"""tersum-check under torchrun: its report, its findings and its time limits."""

import argparse
import os
import re
import subprocess
import sys

import pytest
from ports import free_port
from tersum.check import _machine, _parts, main

SPEC = "preset:lean"
SECRET = "the-secret-of-this-test"
LOOPBACK = {"TERSUM_INTERFACE": "lo", "GLOO_SOCKET_IFNAME": "lo"}


def run(*command, **variables):
    environment = {**os.environ, **LOOPBACK, "TERSUM_SECRET": SECRET, **variables}
    command = [sys.executable, "-B", "-m", *map(str, command)]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600)


def verdicts(report):
    return dict(re.findall(r"(?m)^(\w+): (passed|FAILED)", report))


def test_all_parts_pass_and_the_report_has_no_secret(device):
    launcher = ["torch.distributed.run", "--nproc_per_node=2", f"--master_port={free_port()}"]
    options = ["--device", device, "--compressor", SPEC, "--steps", 2, "--megabytes", 0.25]
    options += ["--backend", "simnccl"] if device == "simgpu" else []
    variables = {"TERSUM_JOB": "the-name-of-this-job", "TERSUM_THREADS": "0"}
    result = run(*launcher, "-m", "tersum.check", *options, **variables)
    assert result.returncode == 0, result.stdout + result.stderr
    parts = ["machine", "start", "join", "bits", "train", "link", "gain", "leave"]
    assert verdicts(result.stdout) == dict.fromkeys(parts, "passed")
    assert result.stdout.endswith("tersum-check: 8 passed, 0 failed\n")
    assert "TERSUM_THREADS=0" in result.stdout and "Gbit/s" in result.stdout
    assert result.stdout.count("; 0 of 235372 elements differ") == (0 if device == "cpu" else 4)
    assert SECRET not in result.stdout and variables["TERSUM_JOB"] not in result.stdout


def test_a_part_that_hangs_is_reported_with_its_place(device):
    if device != "cpu":
        pytest.skip("the same on all devices")
    alone = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    result = run("tersum.check", "--device=cpu", "--limit=3", MASTER_PORT=str(free_port()), **alone)
    assert result.returncode == 1
    assert "join: FAILED on rank 0: it has not ended in 3 s" in result.stdout
    assert "in init_process_group" in result.stdout


def bits_with_a_fault(rank):
    check = _parts.Job(argparse.Namespace(compressor=SPEC))
    check._device, check._own = rank.device, _parts._groups.backend_of()
    average = check._average

    def faulty(spec, dtype, device):
        result = average(spec, dtype, device)
        # On GPUs all ranks are wrong alike, so only the CPU can tell.
        if spec == SPEC and (device.type != "cpu" or (device == rank.device and rank.rank == 1)):
            result[7] += 1
        return result

    check._average = faulty
    with pytest.raises(_machine.WrongError) as error:
        list(check.bits())
    return str(error.value)


def test_one_wrong_element_is_a_finding_on_all_ranks(job, device):
    finding = "gives the ranks different bits" if device == "cpu" else "other bits on the GPU"
    assert all(finding in message for message in job(bits_with_a_fault))


def test_the_gain_is_large_on_a_slow_link_and_small_on_a_fast_one():
    slow, fast = (_machine.predict(SPEC, 1e8, 200, 2, gbit, True) for gbit in (1, 400))
    assert slow[0] == pytest.approx(3200, rel=0.1) and slow[1] < slow[0] / 4
    assert fast == pytest.approx((200, 200), rel=0.05)


def test_without_a_launcher_it_says_how_to_start_it(monkeypatch, capsys):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(SystemExit):
        main([])
    assert "torchrun --nproc_per_node=2" in capsys.readouterr().err
