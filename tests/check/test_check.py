"""tersum-check under torchrun: its report, its findings and its time limits."""

import argparse
import os
import re
import subprocess
import sys

import pytest
import tersum.check
from ports import free_port
from rank_processes import run_ranks
from tersum.check import _machine, _parts, _verdict, main
from tersum.torch._trial.tersum import TersumSide

pytestmark = pytest.mark.long(on="gpus")

SPEC = "preset:lean"
SECRET = "the-secret-of-this-test"
LOOPBACK = {"TERSUM_INTERFACE": "lo", "GLOO_SOCKET_IFNAME": "lo"}


def run(*command, **variables):
    environment = {**os.environ, **LOOPBACK, "TERSUM_SECRET": SECRET, **variables}
    command = [sys.executable, "-B", "-m", *map(str, command)]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600)


def exact(time):
    return _verdict.Measured(time, time, time)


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
    assert result.stdout.count("away from the average") == 4
    assert ("identical on GPU and CPU" in result.stdout) == (device != "cpu")
    assert SECRET not in result.stdout and variables["TERSUM_JOB"] not in result.stdout


@pytest.mark.long
def test_a_part_that_hangs_is_reported_with_its_place(device):
    if device != "cpu":
        pytest.skip("the same on all devices")
    alone = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    result = run("tersum.check", "--device=cpu", "--limit=3", MASTER_PORT=str(free_port()), **alone)
    assert result.returncode == 1
    assert "join: FAILED on rank 0: timed out after 3 s" in result.stdout
    assert "in init_process_group" in result.stdout


def bits_with_a_fault(rank):
    check = _parts.Job(argparse.Namespace(compressor=SPEC, megabytes=0.25))
    check._device, reduce = rank.device, TersumSide._reduce

    def faulty(side, backend, spec, values, calls, runs):
        (result, *rest), device = reduce(side, backend, spec, values, calls, runs), values.device
        # On GPUs all ranks are wrong alike, so only the CPU can tell.
        is_checked = spec == SPEC and result is not None
        if is_checked and (device.type != "cpu" or (device == rank.device and rank.rank == 1)):
            result[7] += 0.1
        return result, *rest

    TersumSide._reduce = faulty
    with pytest.raises(_machine.CheckError) as error:
        list(check.bits())
    return str(error.value)


@pytest.mark.long
def test_one_wrong_element_is_a_finding_on_all_ranks(job, device):
    finding = "differs between " + ("the ranks" if device == "cpu" else "GPU and CPU")
    assert all(finding in message for message in job(bits_with_a_fault))


@pytest.mark.everyday
def test_the_gain_is_large_on_a_slow_link_and_small_on_a_fast_one():
    assert _verdict.step_ms(200, 3200) == pytest.approx(3200, rel=0.1)
    assert _verdict.step_ms(200, 430) < 3200 / 4
    assert _verdict.step_ms(200, 8) == pytest.approx(200, rel=0.05)


@pytest.mark.everyday
@pytest.mark.parametrize(
    ("exchanges_ms", "pays"),
    [((3200, 430), True), ((120, 100), False), ((300, 500), False), ((8, 1), False)],
)
def test_the_verdict_is_one_sentence_that_agrees_with_its_times(exchanges_ms, pays):
    sentence = _verdict.verdict(SPEC, "nccl", 1e8, 200, tuple(map(exact, exchanges_ms)))
    ours, theirs = map(int, re.search(r"about (\d+) ms, against (\d+) ms", sentence).groups())
    assert sentence.count(".") == 1 and sentence.endswith("with nccl.")
    assert ("does not pay" not in sentence) == pays == (theirs > 1.05 * ours)


@pytest.mark.everyday
@pytest.mark.parametrize(
    ("exchanges_ms", "bits"), [((40, 20, 10), 4), ((240, 125, 70), 2), ((4000, 2100, 1200), 1)]
)
def test_it_advises_no_fewer_bits_than_the_link_needs(exchanges_ms, bits):
    line = _verdict.widths(200, dict(zip((4, 2, 1), map(exact, exchanges_ms))))
    assert (
        f"fewer bits than {bits} would" if bits > 1 else "bits=1 is clearly the fastest"
    ) in line
    assert ("can raise the loss" in line) == (bits < 4)


def link_between_hosts(rank):
    words = ["--backend=gloo", "--parameters=300000", "--dtype=bfloat16", "--limit=20"]
    check = _parts.Job(tersum.check._parser().parse_args(words))
    check._backend_name, check._hosts = "gloo", [[0], [1]]
    check._tersum = _parts._groups.backend_of()
    return "\n".join([*check.link(), *check.gain()])


@pytest.mark.long
def test_between_hosts_it_times_one_flow_and_the_whole_model(device):
    if device != "cpu":
        pytest.skip("the same on all devices")
    report = run_ranks(link_between_hosts, hosts="ab")[0]
    assert re.search(r"one flow carries \S+ Gbit/s, and the whole link \S+ Gbit/s", report)
    assert "0.5722 MiB in bfloat16, between hosts" in report and "TERSUM_AUTO=preset:lean" in report
    assert "ms with lean:bits=1; " in report and "noise" in report
    assert report.splitlines()[-1].endswith("ms with gloo.")


def test_without_a_launcher_it_says_how_to_start_it(monkeypatch, capsys):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(SystemExit):
        main([])
    assert "torchrun --nproc_per_node=2" in capsys.readouterr().err
