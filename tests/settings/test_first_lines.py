"""What a job says at its start: what it uses, and that TERSUM_AUTO does not reach it."""

import re

import pytest
import tersum
from compatibility.compatibility_support import run
from launching import launch
from places import PROGRAMS
from settings_support import QUICK_START, exchange, horovod, with_prefix

LEAN = "preset:lean"
ADVICE = "To compress them, set TERSUM_COMPRESSOR="


@pytest.mark.parametrize(
    ("ranks", "variables", "words"),
    [
        (1, {}, "1 rank on 1 host; transport: loopback"),
        (2, {}, "2 ranks on 1 host; transport inside a host: .*/memory"),
        (2, {"TRANSPORT": "tcp"}, "2 ranks on 1 host; transport inside a host: tcp/lo"),
        (2, {"EMULATE": "1Gbit/s"}, "2 ranks on 2 hosts; .*between hosts: tcp/lo; emulated: 1gbit"),
    ],
)
def test_the_log_begins_with_version_and_transport(ranks, variables, words):
    output = run(QUICK_START, ranks=ranks, TERSUM_LOG="INFO", **with_prefix(variables)).stdout
    assert len(re.findall(f"Tersum {tersum.__version__}: {words}", output)) == 1, output


def test_a_program_in_cpp_is_told_once_which_variable_compresses():
    assert run(QUICK_START, ranks=2, TERSUM_AUTO=LEAN).stdout.count(ADVICE + LEAN) == 1


def test_so_is_one_in_python_and_the_advice_works():
    output = exchange({"rules": {"*.bias": "none"}}, AUTO="FP16\r")
    assert (output.count(ADVICE + "fp16"), output.count("dense 3.0")) == (1, 2)
    output = exchange(AUTO="fp16", COMPRESSOR="fp16")
    assert "TERSUM_AUTO" not in output and output.count("compressed 3.0") == 2


def test_so_is_a_script_for_horovod():
    output = horovod(AUTO=LEAN)
    assert output.count(ADVICE + LEAN) == 1 and len(re.findall("dense$", output, re.M)) == 2


@pytest.mark.parametrize(
    ("options", "variables"),
    [
        ({"compressor": "fp16"}, {}),
        ({"compressor": "none"}, {}),
        ({"rules": {"w": "fp16"}}, {}),
        ({}, {"COMPRESSOR": "none"}),
        ({}, {"COMPRESSOR_RULES": "w=bf16"}),
        ({}, {"AUTO": "none"}),
    ],
)
def test_whoever_has_chosen_is_not_told(options, variables):
    assert "TERSUM_AUTO" not in exchange(options, **{"AUTO": LEAN, **variables})


@pytest.mark.one_case_in_ci
@pytest.mark.parametrize(
    ("kind", "variables"),
    [
        ("ddp", {"auto": "Preset:Lean\r", "bucket_bytes": "1.5mb"}),
        ("fsdp2", {"auto": LEAN, "torch_weights": "Delta\r", "torch_accumulation": "LOCAL "}),
        ("ddp", {"auto": LEAN, "torch_sync": "PostLocal:steps=2,warmup=2"}),
        ("ddp", {"auto": LEAN, "torch_sync": "bsp"}),
    ],
)
def test_the_exchanges_of_tersum_auto_are_not_told(tmp_path, kind, variables):
    output = launch(PROGRAMS / "plain.py", tmp_path, kind, emulate="100Mbit/s", **variables).output
    assert "tersum:" in output and ADVICE not in output
