"""Tersum's figures reach the logs of Hugging Face's Trainer and of Lightning."""

import importlib
import json
import math
import os
import pickle
import types

import lightning
import pytest
import torch
import transformers
from lightning.fabric.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from programs.options import take_cpus_for_gpus, zero_config
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from unchanged import LEAN, LEFT, Net, batch, run, wrapped

pytestmark = pytest.mark.long

NUMBERS = {f"tersum/{name}" for name in ("compressed", "sent_bytes", "dense_bytes")}
NUMBERS |= {f"tersum/{name}_seconds" for name in ("waited", "compute", "exposed", "straggler")}
NOISE = {"tersum/noise_worst", "tersum/noise_median"}
SPEC, RULE = "tersum/spec", "*.up.weight=fp16"
SIZE = 4 * sum(parameter.numel() for parameter in Net().parameters())


def events_in(folder, prefix=""):
    """Returns Tersum's series as {tag: {step: value}}, and its texts, from TensorBoard's file."""
    (file,) = folder.rglob("events.out.tfevents.*")
    events = EventAccumulator(str(file), {"tensors": 0}).Reload()
    series = {
        tag.removeprefix(prefix): {one.step: one.value for one in events.Scalars(tag)}
        for tag in events.Tags()["scalars"]
        if "tersum" in tag
    }
    tags = [tag for tag in events.Tags()["tensors"] if "tersum" in tag]
    texts = [one.tensor_proto.string_val[0] for tag in tags for one in events.Tensors(tag)]
    return series, [text.decode().strip("`") for text in texts]


def assert_figures(series, steps, dense=None):
    assert series.keys() - NOISE == NUMBERS
    assert all(list(series[name]) == steps for name in NUMBERS)
    for step in steps:
        assert series["tersum/compressed"][step] == 1 and series["tersum/waited_seconds"][step] > 0
        assert series["tersum/compute_seconds"][step] > 0
        assert 0 < series["tersum/sent_bytes"][step] < 0.9 * series["tersum/dense_bytes"][step]
        assert dense is None or series["tersum/dense_bytes"][step] == dense


def choose(name):
    choices = importlib.import_module("tersum.torch._attach.estimates.choices")
    choices.best_of = lambda *_: getattr(choices, name)


def gains_nothing(rank):
    choose("PLAIN")


def prefers_weights_alone(rank):
    choose("ONLY_WEIGHTS")


# ---- the Trainer ----


class Scored(Net):
    def forward(self, x):
        return {"loss": super().forward(x.to(self.first.weight.dtype))}


class Formats(transformers.TrainerCallback):
    """It takes only numbers, and has a run as the callback of W&B does."""

    def __init__(self):
        self.seen, self.config = [], {}
        config = types.SimpleNamespace(update=lambda new, allow_val_change: self.config.update(new))
        self._wandb = types.SimpleNamespace(run=types.SimpleNamespace(config=config))

    def on_log(self, args, state, control, logs, **_):
        self.seen.append({name: float(value) for name, value in logs.items()})


class LogsAlone(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            self.trainer.log({"loss": 0.0})
            pickle.dumps(self.trainer.callback_handler.callbacks[0])


def with_trainer(rank, folder, shard=None, adapter=None, is_alone=False):
    options = {"use_cpu": True}
    if shard:
        take_cpus_for_gpus()
        config = {"version": int(shard[-1]), "transformer_layer_cls_to_wrap": ["Block"]}
        options = {"fsdp": True, "fsdp_config": {**config, "sync_module_states": False}}
        if shard.startswith("zero"):
            options = {"deepspeed": zero_config(shard), "bf16": True}
    arguments = transformers.TrainingArguments(
        folder,
        max_steps=5,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        logging_steps=100 if is_alone else 2,
        save_strategy="no",
        report_to="tensorboard",
        optim="adamw_torch",
        disable_tqdm=True,
        **options,
    )
    callbacks = [formats := Formats(), *[LogsAlone()] * is_alone]
    if adapter is not None:
        callbacks.append(importlib.import_module("tersum.transformers").TersumCallback(**adapter))
    rows = [{"x": row} for row in batch(0).repeat(8, 1)]
    trainer = transformers.Trainer(Scored(), arguments, train_dataset=rows, callbacks=callbacks)
    LogsAlone.trainer = trainer
    trainer.train()
    trainer.save_state()
    assert isinstance(trainer.callback_handler.callbacks[0], transformers.DefaultFlowCallback)
    return formats.seen, formats.config


def history_in(folder):
    return json.loads((folder / "trainer_state.json").read_text())["log_history"]


@pytest.mark.ci(only=["zero3"])
@pytest.mark.parametrize("shard", [None, "fsdp2", "zero3", "fsdp1", "zero2"])
def test_the_trainer_logs_after_a_takeover(tmp_path, shard):
    (seen, config), _ = run(with_trainer, tmp_path, shard, auto=LEAN).results
    series, (spec,) = events_in(tmp_path, "train/")
    assert_figures(series, [2, 4, 5], None if shard else SIZE)
    assert spec.startswith(f"{LEAN}, weights delta") if shard else spec == LEAN
    history = history_in(tmp_path)
    assert [one.get(SPEC) for one in history] == [spec, None, None] and config == {SPEC: spec}
    for kept, given in zip(history, seen, strict=True):
        assert all(kept[name] == given[name] for name in NUMBERS)


def test_the_trainer_logs_the_worst_and_the_median_noise(tmp_path):
    run(with_trainer, tmp_path, auto=LEAN)
    series, _ = events_in(tmp_path, "train/")
    assert series.keys() >= NOISE
    assert 0 < series["tersum/noise_median"][4] <= series["tersum/noise_worst"][4] < math.inf


def test_the_trainers_adapter_names_its_rules_and_rank_0_may_log_alone(tmp_path):
    adapter = {"compressor": LEAN, "rules": dict([RULE.split("=")])}
    run(with_trainer, tmp_path, None, adapter, True)
    series, texts = events_in(tmp_path, "train/")
    assert_figures(series, [1, 2, 3, 4, 5], SIZE)
    assert texts == [f"{LEAN}, rules {RULE}"]


def test_the_trainer_logs_nothing_for_a_model_that_is_left_alone(tmp_path):
    assert LEFT in run(with_trainer, tmp_path, auto=LEAN, before=gains_nothing).said
    assert events_in(tmp_path) == ({}, []) and "tersum" not in str(history_in(tmp_path))


def test_a_takeover_of_only_the_weights_is_not_called_compressed(tmp_path):
    run(with_trainer, tmp_path, "fsdp2", auto=LEAN, before=prefers_weights_alone)
    series, texts = events_in(tmp_path, "train/")
    assert series.keys() == NUMBERS and texts == ["none, weights delta"]
    assert series["tersum/compressed"][4] == 0 and series["tersum/sent_bytes"][4] > 0


# ---- Lightning ----


class Lit(lightning.LightningModule):
    def __init__(self, is_sharded):
        super().__init__()
        self.net, self.is_sharded = Net(), is_sharded

    def configure_model(self):
        if self.is_sharded:
            wrapped("fsdp2", self.net, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def training_step(self, x, _):
        self.log("loss", loss := self.net(x), batch_size=1)
        return loss


class Refuses(CSVLogger):
    def log_hyperparams(self, params):
        raise ValueError("it has another value")


def with_lightning(rank, folder, kind="ddp", adapter=None):
    """Only rank 0 has loggers."""
    strategies, callbacks = lightning.pytorch.strategies, []
    if adapter is not None:
        callbacks.append(importlib.import_module("tersum.lightning").TersumCallback(**adapter))
    loggers = [TensorBoardLogger(folder), CSVLogger(folder, "csv"), Refuses(folder, "other")]
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=strategies.ModelParallelStrategy(2, 1, False) if kind == "fsdp2" else kind,
        plugins=[TorchElasticEnvironment()],
        max_epochs=1,
        accumulate_grad_batches=2,
        log_every_n_steps=2,
        logger=loggers if os.environ["RANK"] == "0" else False,
        callbacks=callbacks,
        use_distributed_sampler=False,
        **dict.fromkeys(["enable_checkpointing", "enable_progress_bar"], False),
    )
    trainer.fit(Lit(kind == "fsdp2"), torch.utils.data.DataLoader([batch(0)] * 10, None))
    return list(trainer.logged_metrics)


@pytest.mark.ci(only=["ddp-None"])
@pytest.mark.parametrize(
    ("kind", "adapter"), [("ddp", None), ("fsdp2", None), ("fsdp2", {"compressor": LEAN})]
)
def test_lightning_logs_at_the_steps_of_its_own_metrics(tmp_path, kind, adapter):
    auto = None if adapter else LEAN
    results, said = run(with_lightning, tmp_path, kind, adapter, auto=auto, backend=None)
    series, (spec,) = events_in(tmp_path)
    assert_figures(series, [1, 3, 4], SIZE if kind == "ddp" else None)
    assert spec.startswith(LEAN) and results == [["loss"]] * 2
    assert f"{SPEC}: {spec}" in (tmp_path / "csv/version_0/hparams.yaml").read_text()
    rows = (tmp_path / "csv/version_0/metrics.csv").read_text().splitlines()
    column = rows[0].split(",").index("step")
    assert sorted(row.split(",")[column] for row in rows[1:]) == list("11334")
    assert said.count(f"Refuses could not log {SPEC}") == 1


@pytest.mark.parametrize(
    "adapter", [{"compressor": LEAN, "overlap": True}, {"sync": "local:steps=2"}]
)
def test_lightning_logs_under_overlap_and_sync(tmp_path, adapter):
    run(with_lightning, tmp_path, "ddp", adapter, backend=None)
    series, (spec,) = events_in(tmp_path)
    assert spec in (LEAN, "sync local:steps=2") and list(series["tersum/sent_bytes"]) == [1, 3, 4]
    assert (
        0 < sum(series["tersum/sent_bytes"].values()) < sum(series["tersum/dense_bytes"].values())
    )


def test_lightning_logs_nothing_for_a_model_that_is_left_alone(tmp_path):
    assert LEFT in run(with_lightning, tmp_path, auto=LEAN, before=gains_nothing, backend=None).said
    assert events_in(tmp_path) == ({}, [])
    assert not any("tersum" in one.read_text() for one in tmp_path.glob("csv/*/*"))
