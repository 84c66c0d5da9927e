"""Trains the model with Hugging Face's Trainer or with Lightning, and records that.

Both frameworks take seconds to import, so only the functions that need them do it.
"""

import contextlib
import copy
import functools
import os
import runpy
from pathlib import Path

import torch.distributed as dist
import transformers
from loops import DEVICE, EPSILON, MAX_NORM, ON_GPU, RATE, adamw, join, llama, loader, tokens
from recording import record
from torch.distributed.fsdp import FullyShardedDataParallel, _flat_param

STAND_INS = Path(__file__).resolve().parents[2] / "bench/torch/as_on_gpus.py"
SAVED_STEP, LAST_STEP = 3, 6


def _let_fsdp1_use_cpus():
    """Gives FSDP1 the CPU as its device, and keeps a full state dict from freeing its weights."""
    construct = FullyShardedDataParallel.__init__

    @functools.wraps(construct)
    def on_cpu(self, *arguments, **options):
        construct(self, *arguments, **{**options, "device_id": DEVICE})

    FullyShardedDataParallel.__init__ = on_cpu
    _flat_param.FlatParamHandle.to_cpu = lambda _: contextlib.nullcontext()


def _watch(trainer):
    """Records a Trainer's figures. It saves and stops at SAVED_STEP, or else stops at LAST_STEP."""

    class Watch(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            if state.global_step == 0:
                record.begin(trainer.model_wrapped, trainer.optimizer)

        def on_log(self, args, state, control, logs, **_):
            record.stage.losses += [logs[key] for key in ("loss", "eval_loss") if key in logs]
            if logs.get("grad_norm") is not None:
                record.stage.norms.append(logs["grad_norm"])

        def on_step_end(self, args, state, control, **_):
            if state.global_step in (SAVED_STEP, LAST_STEP):
                record.finish(f"step {state.global_step}", trainer.model_wrapped, trainer.optimizer)
                control.should_training_stop = True
            control.should_save = control.should_evaluate = state.global_step == SAVED_STEP

    trainer.remove_callback(transformers.PrinterCallback)
    trainer.add_callback(Watch())


def with_trainer(make_model=llama, learning_rate=RATE, **options):
    """Trains, evaluates and saves. Then a new Trainer and a new model resume from there."""
    if not ON_GPU:
        stand_ins = runpy.run_path(str(STAND_INS))
        stand_ins["take_cpus_for_gpus"](with_deepspeed="deepspeed" in options)
        os.environ["ACCELERATE_BYPASS_DEVICE_MAP"] = "true"
        _let_fsdp1_use_cpus()
        join()
    rows = [{"input_ids": row, "labels": row} for row in tokens(1, 104)]
    for checkpoint in None, f"run/checkpoint-{SAVED_STEP}":
        arguments = transformers.TrainingArguments(
            "run",
            max_steps=LAST_STEP,
            per_device_train_batch_size=4,
            gradient_accumulation_steps=2,
            bf16=True,
            optim="adamw_torch_fused",
            learning_rate=learning_rate,
            lr_scheduler_type="constant",
            adam_epsilon=EPSILON,
            max_grad_norm=MAX_NORM,
            logging_steps=1,
            prediction_loss_only=True,
            remove_unused_columns=False,
            label_names=["labels"],
            report_to="none",
            disable_tqdm=True,
            dataloader_pin_memory=ON_GPU,
            **copy.deepcopy(options),  # The Trainer writes into its configurations.
        )
        data = {"train_dataset": rows[:96], "eval_dataset": rows[96:]}
        trainer = transformers.Trainer(make_model(), arguments, **data)
        _watch(trainer)
        trainer.train(resume_from_checkpoint=checkpoint)
        dist.barrier()


def zero(stage, **options):
    """Returns the Trainer's configuration of DeepSpeed for a stage of ZeRO, with overlap."""
    bucket = 5_000_000 if ON_GPU else 60_000
    if stage == 3:
        options["stage3_prefetch_bucket_size"] = bucket
    options.update(stage=stage, overlap_comm=True, reduce_bucket_size=bucket)
    return {
        "train_micro_batch_size_per_gpu": "auto",
        "gradient_accumulation_steps": "auto",
        "gradient_clipping": "auto",
        "bf16": {"enabled": True},
        "zero_allow_untested_optimizer": True,
        "zero_optimization": options,
    }


def _lightning_module(overflows):
    """Returns the model for Lightning. With `overflows`, rank 1 overflows in the fourth step."""
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = llama()

        def configure_optimizers(self):
            return adamw(self)

        def on_train_start(self):
            record.begin(self.trainer.strategy.model, self.trainer.optimizers[0])

        def training_step(self, inputs, number):
            loss = self.net(input_ids=inputs, labels=inputs).loss
            record.stage.losses.append(loss.detach())
            self.log("loss", loss, sync_dist=True)
            if overflows:
                record.stage.facts.append(self.trainer.precision_plugin.scaler.get_scale())
                if number == 3 and self.global_rank == 1:
                    return loss * 1e7
            return loss

        def validation_step(self, inputs, number):
            record.stage.losses.append(self.net(input_ids=inputs, labels=inputs).loss.item())

        def on_train_end(self):
            record.finish("trained", self.trainer.strategy.model, self.trainer.optimizers[0])

    return Module()


def with_lightning(strategy, plugins=(), overflows=False, workers=0, **options):
    """Trains on eight batches with a validation after every four, and saves a checkpoint."""
    import lightning
    from lightning.pytorch.plugins.environments import LightningEnvironment

    if not ON_GPU:
        _let_fsdp1_use_cpus()
    os.environ["NODE_RANK"] = os.environ["RANK"]
    trainer = lightning.Trainer(
        accelerator=DEVICE.type,
        devices=1,
        num_nodes=int(os.environ["WORLD_SIZE"]),
        strategy=strategy,
        plugins=[LightningEnvironment(), *plugins],  # Otherwise it looks for MPI.
        max_epochs=1,
        val_check_interval=4,
        use_distributed_sampler=False,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    trainer.fit(_lightning_module(overflows), loader(8, num_workers=workers), loader(1))
    trainer.save_checkpoint("last.ckpt")
