"""The language task's requests, settings, choice of rates, report, checkpoints and evaluation."""

import collections
import math
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from tersum.compare import parse, registry
from tersum.compare.language import _command, _training
from tersum.compare.language._checkpoints import Checkpoints
from tersum.compare.language._folder import Folder
from tersum.compare.language._methods import (
    DENSE_ADAMW,
    DENSE_MUON,
    Method,
    Names,
    Plan,
    Request,
    Training,
    best_rate,
    tried_rates,
)
from tersum.compare.language._report import Report
from tersum.compare.language._task import Evaluator, to_device
from tersum.compare.language.text import PARTS, PIECE, Text
from torch import nn

pytestmark = pytest.mark.long

NAMES = Names(registry())
SIGN = Method("adamw", "compressor", "sign")


def options_of(arguments):
    return parse([*arguments.split(), "--tasks", "language"])


def test_the_baselines_come_first_and_the_rates_of_one_method_add_up():
    def requests(arguments):
        found = _command._requests(options_of(arguments), NAMES, 0.5)
        return [(f"{method.optimizer}/{NAMES.spec(method)}", rates) for method, rates in found]

    assert requests("sign@1 muon@3 adamw/sign@2 bf16 --quick") == [
        *[("adamw/none", [0.5]), ("muon/none", [3])],
        *[("adamw/sign", [1, 2]), ("adamw/bf16", [0.5])],
    ]
    assert requests("")[2:] == [("muon/preset:hundredth", []), ("muon/preset:thousandth", [])]
    assert dict(requests("sign --all")).keys() > {"muon/preset:hundredth", "adamw/diloco"}
    kinds = {"preset:hundredth,steps=20": "sync", "preset:lean+ef": "compressor", "local": "sync"}
    assert {spec: NAMES.request(spec).method.kind for spec in kinds} == kinds


def test_comparable_results_have_the_same_model_data_device_and_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(_command, "_digest_of_task", lambda _: "of equal batches")
    path, found = tmp_path / "own.py", []
    for content in "first", "second":
        path.write_text(content)
        found += [_command._settings(options_of(f"--{name} {path}")) for name in ("model", "data")]
    for arguments in "", "--model large", "--device cuda", "--steps 7":
        found.append(_command._settings(options_of(arguments)))
    assert len(set(map(str, found))) == 8
    assert [found[4][name] for name in ("model", "device", "steps")] == ["small", "cpu", 2000]
    with pytest.raises(SystemExit):
        options_of(f"--model {path} --data {path}")


def run(method, curve, seed=1, rate=1, ranks=4, **others):
    progress = [[100 * number, loss] for number, loss in enumerate(curve, 1)]
    sizes = dict.fromkeys(["link_bytes", "payload_bytes", "host_bytes", "device_bytes"], 1e6)
    results = {"progress": progress, "validation": curve[-1], "step_ms": 10, "parameters": 1000}
    return {**Training(method, ranks, seed, rate).fields(), **sizes, **results, **others}


def test_only_seed_1_chooses_a_rate_and_a_method_that_has_failed_is_not_tried_again():
    runs = [run(SIGN, [3]), run(SIGN, [None], rate=2), run(SIGN, [1], seed=2, rate=4)]
    runs += [run(SIGN, [1], rate=8, ranks=8), run(SIGN, [1], rate=16, error="failed")]
    assert tried_rates(runs, SIGN, 4) == {1: 3, 2: math.inf}
    assert best_rate({4: 1.0, 2: 1.0, 1: 2.0}) == 2
    plan = Plan([Request(SIGN, [5]), Request(DENSE_MUON, [6])], ranks=4, seeds=2, first_rate=1)
    assert list(plan.missing(runs)) == [Training(DENSE_MUON, 4, seed, 6) for seed in (1, 2)]
    assert [one.rate for one in plan._replace(ranks=8).missing(runs)] == [5, 6, 5, 6]


def test_a_folder_keeps_the_later_result_and_deletes_only_its_checkpoints(tmp_path):
    folder, other = Folder(tmp_path, {"steps": 1}), Folder(tmp_path, {"steps": 2})
    first, second = (Training(SIGN, 4, seed, 1) for seed in (1, 2))
    paths = folder.checkpoints(first), folder.checkpoints(second), other.checkpoints(first)
    with folder.locked():
        for path in paths:
            path.mkdir()
        folder.add(run(SIGN, [3]))
        folder.add(run(SIGN, [2]))
        assert [one["validation"] for one in folder.runs()] == [2]
    assert [path.exists() for path in paths] == [False, True, True]


def test_a_row_has_the_best_rates_loss_and_bytes_and_the_least_time_and_memory_of_all():
    runs = [run(DENSE_ADAMW, [3, 2]), run(DENSE_MUON, [3, 1.6]), run(DENSE_ADAMW, [2], ranks=8)]
    runs += [run(SIGN, [3, 3], rate=0.5, step_ms=2), run(SIGN, [3, 3], rate=2, device_bytes=5e5)]
    runs += [run(SIGN, [2.03, 2], link_bytes=2.5e5, payload_bytes=2e5)]
    for update in "sign", "orthogonal":
        runs.append(run(Method("demo", "optimizer", f"update={update}"), [2], payload_bytes=1e3))
    settings = {"model": "small", "data": "a text", "device": "cuda", "steps": 200}
    report = Report(runs, settings, NAMES, [10, 1])
    titles, rows = report.table()
    assert titles[-2:] == ["1 Gbit/s", "10 Gbit/s"] and len(rows) == 5
    assert " | ".join(rows[2]) == (
        "`sign` | AdamW | 4 | 1 | 1 | 2.000 | +0.0 % | +25.0 % | 250 kB | 4× | 5× | "
        "1 MB, GPU 0.5 MB | 2 ms | 0.8 s | 0.44 s"
    )
    assert report.evidence().splitlines()[3:] == [
        "adamw,compressor,sign,4,1,200,2.0000,2.0000,2.0000,100,4.00",
        'demo,optimizer,"DeMo(update=""orthogonal"")",4,1,200,2.0000,1.6000,2.0000,,1.00',
        'demo,optimizer,"DeMo(update=""sign"")",4,1,200,2.0000,2.0000,2.0000,100,1.00',
    ]
    assert "peak of PyTorch's allocator" in report.how()


def test_the_learning_rate_rises_for_a_twentieth_of_the_steps_and_then_falls():
    factors = [_training.schedule(step, 200) for step in (0, 4, 9, 10, 105, 199)]
    assert factors == pytest.approx([0.1, 0.5, 1, 1, 0.5, 1 / 190])


def test_a_batch_keeps_its_structure_on_another_device():
    pair = collections.namedtuple("pair", "x y")
    moved = to_device({"a": [pair(torch.ones(1), "text")], "b": (torch.ones(1),)}, "meta")
    assert moved["a"][0].x.is_meta and moved["a"][0].y == "text"
    assert isinstance(moved["b"], tuple) and moved["b"][0].is_meta


def test_the_loss_is_that_of_the_next_byte_on_sequences_from_all_of_a_split():
    task = Text(text=bytes(range(256)) * (PARTS * PIECE // 256))
    held_out = torch.cat(list(task.held_out("test")))
    assert task.vocabulary == 256 and held_out.shape == (512, 65)
    assert set((held_out[:, 0].diff() % 256).tolist()) == {7, 8}  # (4096 - 64) / 512 = 7.9

    def knows(tokens):
        return 100.0 * nn.functional.one_hot((tokens + 1) % 256, 256)

    assert task.loss(knows, task.batch(torch.Generator())) == pytest.approx(0, abs=1e-6)


def saving(rank, folder):
    def files():
        dist.barrier()
        names = sorted(path.name for path in folder.iterdir())
        dist.barrier()
        return names

    checkpoints = Checkpoints(folder)
    assert checkpoints.load() is None and checkpoints.is_due()
    for step in 2, 9:
        checkpoints.save(step, {"of": (step, rank.rank)})
    assert files() == ["0-9.pt", "1-9.pt"]
    for step in range(10, 11 + rank.rank):  # A stop has left step 11 on rank 1 alone.
        torch.save({"of": (step, rank.rank)}, folder / f"{rank.rank}-{step}.pt")
    dist.barrier()
    assert Checkpoints(folder).load() == {"of": (10, rank.rank)}
    assert files() == ["0-10.pt", "1-10.pt"]


def evaluating(rank):
    splits = {"test": [1.0, 2.0, 9.0], "validation": [1.0, math.inf], "empty": []}
    task = SimpleNamespace(
        model=lambda: nn.Sequential(nn.Linear(1, 1, bias=False), nn.Dropout(1.0)),
        held_out=splits.get,
        loss=lambda model, batch: model(torch.tensor([batch])),
    )
    evaluator, model = Evaluator(task, rank.device), task.model()
    model[0].weight.data.fill_(1 + 2 * rank.rank)
    evaluator.take_average(model)
    assert model[0].weight.item() == 1 + 2 * rank.rank
    assert (evaluator.loss("test"), evaluator.loss("validation")) == (2 * 4, None)
    with pytest.raises(ValueError, match="yielded no batches"):
        evaluator.loss("empty")


def training(rank, folder):
    drawn = []

    def batch(generator):
        drawn.append(torch.rand((), generator=generator).item())
        return 1.0

    def model():
        layer = nn.Linear(1000, 1, bias=False)
        nn.init.zeros_(layer.weight)
        return layer

    task = SimpleNamespace(
        model=model,
        batch=batch,
        held_out=lambda split: [1.0 if split == "test" else 2.0],
        loss=lambda model, batch: batch * model(torch.ones(1000)).sum() / 1000,
    )
    trainer = _training.Trainer(task, rank.device, steps=2)
    one = Training(DENSE_ADAMW, 2, 1, 0.5)
    result = trainer.train(one, Checkpoints(folder), lambda part: None)
    first, second = 0.5, 0.5 * 0.5 / 0.95  # Adam moves by the learning rates of the two steps.
    end = -first * (1 - 0.1 * second) - second
    assert dict(result["progress"]) == pytest.approx({1: -first, 2: end}, rel=1e-4)
    assert result["validation"] == pytest.approx(2 * end, rel=1e-4) and result["parameters"] == 1000
    assert result["payload_bytes"] == pytest.approx(4000, rel=0.1)
    return drawn


def in_one_job(rank, folder):
    saving(rank, folder / "saving")
    evaluating(rank)
    return training(rank, folder / "training")


def test_ranks_resume_from_a_common_step_and_evaluate_their_average(job, tmp_path):
    first, second = job(in_one_job, tmp_path, backend="gloo", group_timeout=30)
    assert len({*first, *second}) == 4  # Each rank has another batch in each step.
