"""Trainers that accumulate gradients in fp32, with SGD. It reports weights and a step's bytes."""

import argparse
import json

import lightning
import torch
import torch.distributed as dist
import transformers
from linked_hosts import link_bytes
from options import take_cpus_for_gpus, zero_config
from small_gpt import TEXT, Block, SmallGpt, write_result
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("folder")
parser.add_argument("shard", choices=["fsdp1", "fsdp2", "zero2", "zero3", "lightning"])
parser.add_argument("--micro-batches", type=int, default=4)
parser.add_argument("--rate", type=float, default=0.1)
parser.add_argument("--sync-each-batch", action="store_true")
parser.add_argument("--adapter", type=json.loads, help="the keywords of Tersum's adapter")
options = parser.parse_args()
# Two whole steps, and then one with a single micro-batch.
rows = TEXT[: 4 * (2 * options.micro_batches + 1)]
sent = []


def read_counter(*_, **__):
    dist.barrier()
    sent.append(link_bytes())
    dist.barrier()


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = SmallGpt()

    def configure_model(self):
        for module in *self.net.blocks, self.net:
            fully_shard(module, mesh=self.device_mesh["data_parallel"])

    def training_step(self, text, _):
        return self.net(text)

    def on_before_optimizer_step(self, _):
        read_counter()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), options.rate)


def with_lightning():
    callbacks = [lightning.pytorch.callbacks.ModelCheckpoint(options.folder)]
    if options.adapter is not None:
        from tersum.lightning import TersumCallback

        callbacks.append(TersumCallback(**options.adapter))
    module = Module()
    lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=lightning.pytorch.strategies.ModelParallelStrategy(2, 1),
        max_epochs=1,
        accumulate_grad_batches=options.micro_batches,
        callbacks=callbacks,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, torch.utils.data.DataLoader(rows, 2))
    return module


class ForTrainer(SmallGpt):
    _no_split_modules = [Block.__name__]

    def forward(self, text):
        return {"loss": super().forward(text)}


def with_trainer():
    take_cpus_for_gpus()
    fsdp = {"version": int(options.shard[-1]), "sync_module_states": False}
    sharding = {"fsdp": True, "fsdp_config": fsdp}
    if options.shard.startswith("zero"):
        config = {**zero_config(options.shard), "bf16": {"enabled": False}}
        config.update(gradient_accumulation_steps="auto", zero_allow_untested_optimizer=True)
        sharding = {"deepspeed": config}
    if options.sync_each_batch:
        sharding["accelerator_config"] = {"gradient_accumulation_kwargs": {"sync_each_batch": True}}
    arguments = transformers.TrainingArguments(
        options.folder,
        num_train_epochs=1,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=options.micro_batches,
        optim="sgd",
        learning_rate=options.rate,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        **sharding,
    )
    callbacks = [transformers.TrainerCallback()]
    callbacks[0].on_step_end = read_counter
    if options.adapter is not None:
        from tersum.transformers import TersumCallback

        callbacks.append(TersumCallback(**options.adapter))
    model, data = ForTrainer(), [{"text": row} for row in rows]
    transformers.Trainer(model, arguments, train_dataset=data, callbacks=callbacks).train()
    return model


trained = with_lightning() if options.shard == "lightning" else with_trainer()
shards = [getattr(p, "ds_tensor", getattr(p, "_local_tensor", p)) for p in trained.parameters()]
sample = torch.cat([one.detach().flatten()[:64] for one in shards]).tolist()
write_result(options.folder, trained, step_bytes=sent[1] - sent[0], weights=sample)
