"""The launcher's command lines, and what the variables do without it."""

import os
import subprocess
import sys

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from launching import launch, results_in
from places import PROGRAMS
from ports import free_port
from rank_processes import run_ranks
from tersum._paths import program

pytestmark = pytest.mark.long

LOOP = PROGRAMS / "loop.py"
SMALL = {"TERSUM_COMPRESSOR": "preset:small"}


def run(*command):
    variables = {**os.environ, **SMALL, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(list(map(str, command)), env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_torchrun_and_tersum_run_compress_alike(tmp_path):
    expected = launch(LOOP, tmp_path, compressor="preset:small").hashes
    torchrun = sys.executable, "-m", "torch.distributed.run", f"--master_port={free_port()}"
    for command in (
        [*torchrun, "--nproc_per_node=2", "-m", "tersum.torch"],
        [program("tersum-run"), "-n", 2, "--torch", "--", sys.executable],
    ):
        output = run(*command, LOOP, tmp_path, "--save", 8)
        assert [result["hash"] for result in results_in(tmp_path)] == expected
        assert output.count("tersum: ") - output.count("tersum:  ") == 3, output
        assert all(words in output for words in ("takes over", "8 steps of", "fetched"))


SAVES_AT_EXIT = """
import atexit, json, pickle, sys
class Config: pass
def save(file=__file__):
    pickle.dumps(Config())
    print(json.dumps([sys.argv[1:], file, __spec__ and __spec__.name]), file=sys.stderr)
atexit.register(save)
"""


@pytest.mark.ci(only=["words0"])
@pytest.mark.parametrize("words", [["script.py"], ["-m", "script"], ["folder"]])
def test_a_program_stays_the_main_module_and_gets_its_local_rank(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "folder").mkdir()
    for name in "script.py", "folder/__main__.py":
        (tmp_path / name).write_text(SAVES_AT_EXIT)
    expected = run(sys.executable, *words, "--local_rank=1", "-x")
    assert expected in run(sys.executable, "-m", "tersum.torch", "--local_rank=1", *words, "-x")


def test_checkpoints_do_not_write_over_the_metrics_of_the_gradients(tmp_path):
    metrics = tmp_path / "metrics"
    launch(LOOP, tmp_path, compressor="preset:small", metrics=str(metrics))
    (file,) = metrics.glob("*rank-0.prom")
    assert file.name == "tersum-default-rank-0.prom"


def test_a_rank_that_fails_does_not_wait_for_a_checkpoint(tmp_path):
    """With its patience, it would wait until rank 0's barrier has timed out."""
    code = (
        "import runpy, sys, tersum._exchange.fetch as c; "
        "c.LINGER = 3600; sys.argv.pop(0); runpy.run_path(sys.argv[0])"
    )
    command = program("tersum-run"), "-n", "2", "--torch", "--", sys.executable, "-c", code
    variables = {**os.environ, **SMALL}
    variables["PYTHONPATH"] += f":{LOOP.parent}"
    words = LOOP.with_name("habits.py"), tmp_path, "failure"
    done = subprocess.run([*command, *words], env=variables, capture_output=True, timeout=300)
    assert done.returncode in (1, 3), done.stderr
    assert (tmp_path / "result-1.json").exists()


def _train(rank, how, options=lambda hvd: {}):
    torch.manual_seed(0)
    model = torch.nn.Linear(128, 128)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    from tersum import _unused

    _unused.watch.cache_clear()  # the process was forked before the variable was set
    _unused.watch()
    if how == "horovod":
        import tersum.horovod.torch as hvd

        hvd.init()
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options(hvd))
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    if how == "compress":
        tersum.torch.compress(model)
    said = []
    _unused._log.addFilter(lambda record: said.append(record.getMessage()))
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.arange(128.0).cos() * (dist.get_rank() + 1)).square().mean().backward()
        optimizer.step()
    return said, next(model.parameters()).detach()


def test_a_compressor_that_nothing_uses_gets_one_warning():
    (first, _), (second, _) = run_ranks(_train, "plain", environment=SMALL)
    assert len(first) == 1
    assert "TERSUM_COMPRESSOR=preset:small is set, but no model uses it" in first[0]
    assert second == []
    assert run_ranks(_train, "compress", environment=SMALL)[0][0] == []


def _own_compression(hvd):
    return {"compression": type("Own", (hvd.Compression.none,), {})}


def _own_spec(hvd):
    return {"compression": hvd.Compression.spec("fp16")}


def _adasum(hvd):
    return {"op": hvd.Adasum}


@pytest.mark.ci(only=["_own_compression"])
@pytest.mark.parametrize("options", [_own_compression, _own_spec, _adasum])
def test_under_horovod_the_warning_names_the_arguments_that_exclude_the_variable(options):
    root = {"TERSUM_ROOT": f"127.0.0.1:{free_port()}", "TERSUM_SECRET": "of this test"}
    (said,) = run_ranks(_train, "horovod", options, environment={**SMALL, **root})[0][0]
    assert "TERSUM_COMPRESSOR=preset:small is set, but no optimizer uses it" in said
    assert "compression=" in said and "op=" in said and "DDP" not in said


def test_horovod_does_not_warn_of_the_variable_on_a_rank_that_sends_nothing():
    root = {"TERSUM_ROOT": f"127.0.0.1:{free_port()}", "TERSUM_SECRET": "of this test"}
    assert run_ranks(_train, "horovod", hosts="a", environment={**SMALL, **root})[0][0] == []


def test_horovods_optimizer_follows_the_variable():
    root = {"TERSUM_ROOT": f"127.0.0.1:{free_port()}", "TERSUM_SECRET": "of this test"}
    said, compressed = run_ranks(_train, "horovod", environment={**SMALL, **root})[0]
    dense = run_ranks(_train, "plain")[0][1]
    assert said == []
    assert not torch.equal(compressed, dense)
    assert (compressed - dense).norm() < 0.1 * dense.norm()
