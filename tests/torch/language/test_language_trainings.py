"""The trainings of the language task, with real ranks."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from linked_hosts import interface_bytes, run_on_hosts
from rank_processes import run_ranks
from tersum._paths import program
from tersum.compare.language import _training
from tersum.compare.language._checkpoints import Checkpoints
from tersum.compare.language._meters import Link, Memory
from tersum.compare.language._methods import Method, Training
from tersum.compare.language._task import load_task
from tersum.compare.language.text import PARTS, PIECE, Text

pytestmark = pytest.mark.long

HERE = Path(__file__).absolute().parent
OWN_TASK = str(HERE / "own_task.py")
OVER_TCP = {"TERSUM_TRANSPORT": "tcp", "TERSUM_SPIN_US": "0"}
METHODS = [
    Method("adamw", "compressor", "qint:bits=4+ef"),
    Method("muon", "sync", "muloco:steps=6,fragments=2,delay=2"),
    Method("demo", "optimizer", "k=64"),
]


class Stop(Exception):
    pass


class Always(Checkpoints):
    def is_due(self):
        return True


def train_whole_and_stopped(rank, method, folder):
    trainer = _training.Trainer(load_task(OWN_TASK, None), rank.device, steps=20)
    training, parts = Training(method, rank.size, 1, 0.01), []

    def stop(part):
        if part == 0.5:
            raise Stop

    _training.TESTS = 1
    untested = trainer.train(training, Always(folder / "untested"), parts.append)
    _training.TESTS = 10
    with pytest.raises(Stop):
        trainer.train(training, Always(folder), stop)
    (folder / "0-12.pt").touch()  # rank 0 was ahead when the stop came
    dist.barrier()
    resumed = trainer.train(training, Always(folder), parts.append)
    return untested, resumed, parts


@pytest.mark.long(on="gpus")
@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.kind)
def test_neither_tests_nor_a_stop_change_a_training_or_its_bytes(job, method, tmp_path):
    # The GPUs of one host would reach each other without TCP.
    options = {"backend": "gloo", "hosts": "ab", "environment": OVER_TCP}
    results = job(train_whole_and_stopped, method, tmp_path, **options)
    untested, resumed, parts = results[0]
    assert parts == [1, 0.6, 0.7, 0.8, 0.9, 1]
    assert [step for step, _ in resumed["progress"]] == list(range(2, 21, 2))
    assert resumed["progress"][-1] == untested["progress"][-1]
    assert resumed["validation"] == untested["validation"] != resumed["progress"][-1][1]
    assert resumed["progress"][-1][1] < 0.8 * resumed["progress"][0][1]
    assert resumed["payload_bytes"] == pytest.approx(untested["payload_bytes"], rel=0.02)
    assert resumed["link_bytes"] > resumed["payload_bytes"] > 0


def train_briefly(rank, specs, folder):
    trainer = _training.Trainer(load_task(OWN_TASK, None), rank.device, steps=5)

    def train(spec, report):
        training = Training(Method("adamw", "sync", spec), rank.size, 1, 0.01)
        return trainer.train(training, Always(folder / str(specs.index(spec))), report)

    def stop(part):
        if part == 0.8:
            raise Stop

    with pytest.raises(Stop):  # Its only round comes before the stop.
        train(specs[-1], stop)
    dist.barrier()
    return [train(spec, lambda part: None) for spec in specs]


def test_a_run_that_ends_before_its_first_sync_round_gives_no_figures(job, tmp_path):
    specs = ["diloco", "bsp", "postlocal", "diloco:warmup=2", "local:steps=3"]
    for early, *others in job(train_briefly, specs, tmp_path, backend="gloo"):
        assert list(early) == ["error"] and "use more `--steps`" in early["error"]
        assert all(run.get("payload_bytes", 0) > 1000 for run in others), others


def read_both(link):
    """Returns the sockets' count and the interface's, from a moment in which nothing was sent.

    Tersum's thread answers the peer at any time, also between two readings.
    """
    while True:
        kernels, ours = interface_bytes(), link.sent_bytes()
        if kernels == interface_bytes():
            return ours, kernels


def count_both_ways(rank):
    link = Link()
    group = dist.new_group(backend="tersum")
    dist.all_reduce(torch.ones(50), group=group)  # opens the connections, with other headers
    dist.barrier()
    first = read_both(link)
    for _ in range(300):
        dist.all_reduce(torch.ones(50), group=group)
    ours, kernels = (now - then for now, then in zip(read_both(link), first))
    dist.barrier()  # The peer must have read its counters before Gloo's sockets acknowledge more.
    before = link.sent_bytes()
    dist.all_reduce(torch.ones(1 << 20))
    return ours, kernels, link.sent_bytes() - before


def test_the_sockets_counters_agree_with_the_interfaces_and_leave_out_other_groups():
    for ours, kernels, of_others in run_on_hosts(count_both_ways, backend="gloo"):
        assert ours > 300 * (200 + 66) and ours == pytest.approx(kernels, rel=0.05)
        assert of_others < 100_000


def hold_memory(rank):
    memory = Memory(rank.device)
    held = torch.ones(10_000_000)
    return memory.host_bytes() / held.nbytes


def test_memory_counts_what_has_been_taken_since():
    assert run_ranks(hold_memory, ranks=1)[0] == pytest.approx(1, abs=0.05)


def test_no_piece_of_a_text_is_in_two_splits():
    task = Text(text=b"".join(bytes([200 + i]) * PIECE for i in range(PARTS)))
    training = torch.cat([task.batch(torch.Generator().manual_seed(seed)) for seed in range(50)])
    splits = [training, *(torch.cat(list(task.held_out(s))) for s in ("validation", "test"))]
    found = [set(split.unique().tolist()) for split in splits]
    assert found == [set(range(202, 220)), {201}, {200}]
    assert task.loss(task.model(), training[:2]).isfinite()
    with pytest.raises(ValueError, match="needs at least"):
        Text(text=b"too short")


def test_the_transformer_does_not_see_what_follows_and_muon_gets_its_blocks():
    model = Text(text=bytes(PARTS * PIECE)).model()
    first, second = model(torch.tensor([[1, 2, 3], [1, 2, 4]]))
    assert torch.allclose(first[:2], second[:2], atol=1e-6)
    assert not torch.allclose(first[2], second[2], atol=1e-3)
    hidden = tersum.torch.MuonAdamW(model).param_groups[0]["params"]
    assert set(hidden) == {p for p in model.blocks.parameters() if p.dim() == 2}


def compare(folder, *arguments):
    command = [sys.executable, "-B", "-m", "tersum.compare", *arguments, "--tasks", "language"]
    return subprocess.run(
        [*command, "--quick", "--steps", "20", "--output", folder],
        capture_output=True,
        text=True,
        timeout=600,
    )


def test_a_misspelt_method_is_refused_before_anything_trains(tmp_path):
    result = compare(tmp_path, "topkk")
    assert result.returncode == 1
    assert "did you mean 'topk'" in result.stderr and "bsp" not in result.stderr
    assert not (tmp_path / "language").exists()


def test_the_command_trains_a_users_task_and_keeps_what_has_ended(tmp_path):
    arguments = "muon/preset:hundredth@0.001,0.01", "demo/k=-1", "--model", OWN_TASK
    result = compare(tmp_path, *arguments)
    assert result.returncode == 0, result.stderr
    assert "| `preset:hundredth` | Muon | 2 | 1 | 0.01† |" in result.stdout
    assert "k is -1" in result.stdout
    folder = tmp_path / "language"
    kept = (folder / "runs.jsonl").read_text()
    dense, _, _, preset = map(json.loads, kept.splitlines())
    assert dense["link_bytes"] > 4 * dense["parameters"] > 20 * preset["link_bytes"]
    assert dense["host_bytes"] > 0 < dense["step_ms"]
    assert "muon,sync,preset:hundredth,2,1,20," in (folder / "evidence.csv").read_text()
    assert not list(folder.glob("checkpoints*"))

    again = compare(tmp_path, "--model", OWN_TASK, "muon")
    assert again.stderr == "" and "preset:hundredth" in again.stdout
    assert (folder / "runs.jsonl").read_text() == kept


def test_a_file_that_is_no_task_is_refused(tmp_path):
    (tmp_path / "task.py").write_text("def model(): pass\ndef loss(model, batch): pass")
    result = compare(tmp_path, "--model", tmp_path / "task.py")
    assert result.returncode == 1
    assert "must define batch(generator) and held_out(split)" in result.stderr


def test_the_example_trains_in_six_ways(tmp_path):
    example = HERE.parents[2] / "examples/torch/language_model.py"
    command = [program("tersum-run"), "-n", "2", "--no-prefix", "--", sys.executable, "-B", example]
    options = ["--steps", "4", "--link", "1gbit,1ms", "--plot", tmp_path / "loss.svg"]
    output = subprocess.check_output([*command, *options], text=True, timeout=600)
    losses = [float(line.split("|")[2]) for line in output.splitlines() if " s |" in line]
    assert len(losses) == 6 and max(losses) < 4.7  # guessing has ln 128 = 4.85
    assert losses[1] == pytest.approx(losses[0], abs=0.01)
