"""What a job says at its start: what it uses, and which variable does not reach it."""

import re
import sys

import pytest
import tersum
from compatibility.compatibility_support import run
from launching import launch
from places import PROGRAMS
from settings_support import PLUGIN, QUICK_START, exchange, horovod, with_prefix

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


@pytest.mark.long
def test_so_is_a_script_for_horovod():
    output = horovod(AUTO=LEAN)
    assert output.count(ADVICE + LEAN) == 1 and len(re.findall("dense$", output, re.M)) == 2


def test_the_variable_for_sums_says_that_it_misses_an_exchange():
    assert exchange(SUM_COMPRESSOR=LEAN).count(ADVICE + LEAN) == 1
    assert ADVICE not in exchange(SUM_COMPRESSOR=LEAN, COMPRESSOR="none")
    assert ADVICE not in exchange({"compressor": "none"}, SUM_COMPRESSOR=LEAN)


@pytest.mark.long
@pytest.mark.long(variants=True)
@pytest.mark.parametrize("compression", ["fp16", "none"])
def test_and_that_it_misses_horovods_optimizer(compression):
    output = horovod(compression, SUM_COMPRESSOR=LEAN)
    assert output.count(ADVICE + LEAN) == output.count("TERSUM_SUM_COMPRESSOR") == 1, output


ON_GLOO = """
import torch, tersum.torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
tersum.torch.compress(model, "fp16")  # Its own communicator does not count as a use.
torch.distributed.all_reduce(torch.ones(20000))
torch.distributed.destroy_process_group()
"""


@pytest.mark.long
def test_and_that_it_misses_gloo():
    output = run(sys.executable, "-c", ON_GLOO, ranks=2, TERSUM_SUM_COMPRESSOR=LEAN).stdout
    assert output.count('init_process_group("tersum")') == 1, output


@pytest.mark.parametrize(("spec", "lines"), [("topk", 1), ("randomk", 1), ("qint:bits=8", 0)])
def test_a_variable_that_drops_elements_of_sums_is_warned_of(spec, lines):
    assert exchange(SUM_COMPRESSOR=spec).count("leaves elements out of each sum") == lines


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


@pytest.mark.long
@pytest.mark.long(variants=True)
@pytest.mark.parametrize(
    ("kind", "variables"),
    [
        ("ddp", {"auto": "Preset:Lean\r", "bucket_bytes": "1.5mb"}),
        ("fsdp2", {"auto": LEAN, "torch_weights": "Delta\r", "torch_accumulation": "LOCAL "}),
    ],
)
def test_the_exchanges_of_tersum_auto_are_not_told(tmp_path, kind, variables):
    output = launch(PROGRAMS / "plain.py", tmp_path, kind, emulate="100Mbit/s", **variables).output
    assert "tersum:" in output and ADVICE not in output


@pytest.mark.parametrize(
    ("spec", "warnings"),
    [
        ("randomk", 1),
        ("threshold", 1),
        ("above", 1),
        ("above+ef", 0),
        ("randomk:scale=unbiased", 0),
        ("adacomp", 0),
    ],
)
def test_a_method_that_drops_most_elements_for_good_is_warned_of(spec, warnings):
    output = exchange(COMPRESSOR=spec, PLUGINS=PLUGIN)
    assert output.count("has no error feedback") == warnings, output


PROBE = """
import sys, tersum
from tersum._exchange.kept import KeptExchange, Options, Planned
with tersum.Communicator() as world:
    exchange = KeptExchange()
    options = Options("topk", is_probe=sys.argv[1] == "True")
    exchange.replan(world, [Planned("g", (4096,), 0, 0)], options)
    exchange.close()
"""


@pytest.mark.parametrize("is_probe", [False, True])
def test_an_exchange_that_only_measures_is_neither_described_nor_warned_of(is_probe):
    output = run(sys.executable, "-c", PROBE, is_probe, ranks=2, TERSUM_LOG="info").stdout
    for words in "gradient exchange: ", "has no error feedback":
        assert (words in output) != is_probe, output


SYNC = """
import array, tersum
from tersum._arrays import view
from tersum._model_sync import ModelSync
with tersum.Communicator() as world:
    values = view(array.array("f", [0.0] * 4096), "w", writable=True)
    ModelSync(world, {"w": (values, None)}, "diloco:steps=7").close()
"""


def test_the_log_names_the_method_of_sync():
    output = run(sys.executable, "-c", SYNC, ranks=2, TERSUM_LOG="info").stdout
    assert len(re.findall("sync: .*steps=7, .*compressor=", output)) == 1, output


@pytest.mark.long
def test_the_trial_of_tersum_auto_is_not_taken_for_training(tmp_path):
    variables = {"auto": "topk", "compressor": "topk", "log": "info", "emulate": "100Mbit/s"}
    output = launch(PROGRAMS / "plain.py", tmp_path, "ddp", **variables).output
    assert "results verified" in output and output.count("has no error feedback") == 1, output
    assert "gradient exchange: " in output and "exchange: 1 gradient " not in output, output
