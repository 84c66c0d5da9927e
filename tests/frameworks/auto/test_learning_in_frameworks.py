"""A framework's checkpoints, evaluations and stages make no model count as trained."""

import importlib
import multiprocessing.util
import os
import re
import sys

import lightning
import pytest
import torch
import torch.distributed as dist
import transformers
from engines import BF16, engine_of
from lightning.fabric.plugins.environments import TorchElasticEnvironment
from programs.options import take_cpus_for_gpus
from unchanged import LEAN, LEFT, Net, batch, flat, run, same, wrapped

pytestmark = pytest.mark.long(variants=True)

LOSSY = rf"takes over .*(Net|Teacher|Lit) with {LEAN}"


class Teacher(Net):
    pass


def steps(engine, count):
    for number in range(count):
        engine.backward(engine(batch(number).to(engine.module.last.weight.dtype)))
        engine.step()
    return flat(engine.module)


def engine(stage, net=None, optimizer=None, **config):
    net = net or Net()
    trained = [parameter for parameter in net.parameters() if parameter.requires_grad]
    return engine_of(net, stage, given=optimizer or torch.optim.SGD(trained, 0.1), **config)


def saves_in_evaluation(rank, stage):
    steps(first := engine(stage, gradient_accumulation_steps=2), 2)
    first.save_checkpoint("first")
    second = engine(stage, gradient_accumulation_steps=2)
    second.load_checkpoint("first")
    with torch.inference_mode():
        second(batch(9))
        second.save_checkpoint("best")
    return steps(second, 4)


@pytest.mark.parametrize("stage", [2, 1])
def test_a_checkpoint_under_inference_mode_may_precede_the_first_step(stage):
    said = same(saves_in_evaluation, stage, auto=LEAN, tolerance=0.01)
    assert re.findall(LOSSY, said) == ["Net"] * 2 and "resumes" not in said


def with_a_rate_of_one(rank):
    """As with Prodigy, the optimizer takes smaller steps than its rate says."""
    net = Net()
    optimizer = torch.optim.AdamW(net.parameters(), 1, eps=1e4, weight_decay=0)
    steps(engine(2, net, optimizer, **BF16), 1)


@pytest.mark.long
def test_a_learning_rate_of_one_does_not_cost_zero_2_its_delta():
    assert "TERSUM_TORCH_WEIGHTS=delta " in run(with_a_rate_of_one, auto=LEAN).said


def with_zero_3(rank):
    steps(engine(3), 1)


@pytest.mark.long
def test_the_lines_of_zero_3_advise_leaf_modules():
    assert '"leaf_module": {"classes": ["Block"]}' in run(with_zero_3, auto=LEAN).said


def trains_in_stages(rank, count):
    net = Net()
    for stage in range(2):
        net.requires_grad_(bool(stage)).layers[0].norm.requires_grad_()
        steps(engine(2, net), count)
    multiprocessing.util._run_finalizers(100)


@pytest.mark.long
@pytest.mark.parametrize("count", [6, 12])
def test_a_first_stage_with_few_gradients_gives_no_advice_against_tersum(count):
    said = run(trains_in_stages, count, auto=LEAN, environment={"TERSUM_COMPRESSOR": LEAN}).said
    assert len(re.findall(LOSSY, said)) == 2 and "may not pay off" not in said


def prepared(version, *nets):
    """Returns an Accelerator, and each net's sharded model with its optimizer."""
    os.environ["ACCELERATE_USE_FSDP"] = "true"
    take_cpus_for_gpus()
    accelerate = sys.modules["accelerate"]
    plugin = accelerate.FullyShardedDataParallelPlugin(
        fsdp_version=version,
        auto_wrap_policy="transformer_based_wrap",
        transformer_cls_names_to_wrap=["Block"],
        state_dict_type="SHARDED_STATE_DICT",
        **{"use_orig_params": True} if version == 1 else {},
    )
    accelerator = accelerate.Accelerator(fsdp_plugin=plugin)
    pairs = [accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.01)) for net in nets]
    return accelerator, *pairs


def distils(rank, version, is_frozen, saves_at):
    """Returns what the teacher has sent in its last pass."""
    teacher = Teacher().requires_grad_(not is_frozen)
    accelerator, (student, optimizer), (teacher, _) = prepared(version, Net(), teacher)
    statistics = importlib.import_module("tersum.torch").statistics
    for number in range(11):
        if number == saves_at:
            accelerator.save_state("state")
            dist.barrier()
            accelerator.load_state("state")
        before = statistics(teacher)["link_sent_bytes"] if number == 10 else 0
        with torch.no_grad():
            target = teacher(batch(number))
        accelerator.backward(student(batch(number)) * target)
        optimizer.step()
        optimizer.zero_grad()
    return statistics(teacher)["link_sent_bytes"] - before


@pytest.mark.long
@pytest.mark.parametrize("saves_at", [3, 0])
@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("version", [2, 1])
def test_a_prepared_teacher_keeps_delta_and_is_not_called_lossy(version, is_frozen, saves_at):
    results, said = run(distils, version, is_frozen, saves_at, auto=LEAN)
    assert re.findall(LOSSY, said) == ["Net"] and "tersum: 10 steps" in said
    assert max(results) < 10_000
    assert said.count("takes over") == 2 and LEFT not in said and "resumes" not in said


def learns_later(rank):
    accelerator, (model, optimizer) = prepared(2, Net().requires_grad_(False))
    accelerator.save_state("state")
    model.requires_grad_(True)
    accelerator.backward(model(batch(0)))
    optimizer.step()


@pytest.mark.long
def test_a_model_that_is_frozen_at_a_checkpoint_gets_the_compressor_when_it_learns():
    said = run(learns_later, auto=LEAN).said
    assert re.findall(LOSSY, said) == ["Net"] and said.count("takes over") == 1
    assert f"to repeat this run: TERSUM_COMPRESSOR={LEAN}" in said


class Lit(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Net()

    def configure_model(self):
        wrapped("fsdp2", self.net, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)

    def training_step(self, x, _):
        return self.net(x)

    validation_step = training_step


def with_lightning(rank, folder, resumes):
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar"], False)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=lightning.pytorch.strategies.ModelParallelStrategy(2, 1, False),
        plugins=[TorchElasticEnvironment()],
        max_epochs=1 + resumes,
        use_distributed_sampler=False,
        **quiet,
    )
    data = torch.utils.data.DataLoader([batch(number) for number in range(2)], None)
    trainer.fit(Lit(), data, data, ckpt_path=folder / "last.ckpt" if resumes else None)
    trainer.save_checkpoint(folder / "last.ckpt")


@pytest.mark.long
def test_lightnings_sanity_check_does_not_call_the_model_untrained(tmp_path):
    said = run(with_lightning, tmp_path, False, auto=LEAN, backend=None).said
    assert "takes over the weights of" in said and "trained" not in said
    assert re.findall(LOSSY, said) == ["Net"]


class Scored(Net):
    def forward(self, x):
        return {"loss": super().forward(x)}


def with_trainer(rank, folder, resumes):
    options = {"max_steps": 2 + resumes, "use_cpu": True, "save_steps": 2, "report_to": "none"}
    rows = [{"x": row} for row in torch.ones(64, 32).cumsum(0) / 32]
    arguments = transformers.TrainingArguments(folder, **options)
    transformers.Trainer(Scored(), arguments, train_dataset=rows).train(resumes)


def with_accelerate(rank, folder, resumes):
    accelerator, (model, optimizer) = prepared(2, Net())
    if resumes:
        accelerator.load_state(folder)
    accelerator.backward(model(batch(0)))
    optimizer.step()
    accelerator.save_state(folder)


def with_deepspeed(rank, folder, resumes):
    model = engine(2)
    if resumes:
        model.load_checkpoint(folder)
    steps(model, 1)
    model.save_checkpoint(folder)


def gains_nothing(rank):
    choices = importlib.import_module("tersum.torch._attach.estimates.choices")
    choices.best_of = lambda *_: choices.PLAIN


@pytest.mark.long
@pytest.mark.parametrize("program", [with_trainer, with_accelerate, with_deepspeed, with_lightning])
@pytest.mark.parametrize(
    ("first", "second", "advised"),
    [(None, gains_nothing, [LEAN]), (gains_nothing, None, ["none"]), (None, None, [])],
)
def test_a_resume_with_another_compressor_says_so(tmp_path, program, first, second, advised):
    options = {"auto": LEAN, "backend": None if program is with_lightning else "gloo"}
    run(program, tmp_path, False, before=first, **options)
    said = run(program, tmp_path, True, before=second, **options).said
    assert re.findall(r"resumes with .* add TERSUM_COMPRESSOR=(\S+) to keep", said) == advised
