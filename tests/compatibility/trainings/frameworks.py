"""Programs of Trainer, Accelerate, Lightning, Fabric and DeepSpeed.

Those that end in `_unchanged` are for the launcher."""

import sys

import accelerate
import lightning
import tersum.accelerate
import tersum.lightning
import tersum.torch as tt
import tersum.transformers
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.strategies import DDPStrategy

from .common import LIMIT, MIDDLE, STEPS, TOPK, Net, gradient, sgd, weights_of

DILOCO = f"diloco:steps=3,min_bytes=512|{TOPK}"


class _Counting(Net):
    """Its step is part of its state, so the order of the samples does not matter."""

    def __init__(self):
        super().__init__()
        self.register_buffer("step", torch.zeros((), dtype=torch.int64))

    def forward(self, sample):
        self.step += 1
        return {"loss": super().forward(gradient(dist.get_rank(), int(self.step) - 1))}


def _trainer(run, *callbacks):
    accelerate.state.AcceleratorState._reset_state(True)
    model = _Counting()
    arguments = transformers.TrainingArguments(
        str(run.folder),
        use_cpu=True,
        max_steps=STEPS,
        per_device_train_batch_size=1,
        max_grad_norm=LIMIT,
        lr_scheduler_type="constant",
        save_steps=MIDDLE,
        report_to="none",
        disable_tqdm=True,
    )
    data = [{"sample": number} for number in range(2 * STEPS)]
    transformers.Trainer(
        model, arguments, train_dataset=data, optimizers=(sgd(model), None), callbacks=[*callbacks]
    ).train(str(run.folder / f"checkpoint-{MIDDLE}") if run.resumes else None)
    return weights_of(model)


def trainer(run):
    callback = tersum.transformers.TersumCallback(TOPK)
    weights = _trainer(run, callback)
    assert callback.statistics()["steps"] == len(run.steps)
    return weights


def trainer_diloco(run):
    return _trainer(run, tersum.transformers.TersumCallback(sync=DILOCO))


def trainer_unchanged(run):
    return _trainer(run)


def _accelerate(run, sync=None, **options):
    accelerate.state.AcceleratorState._reset_state(True)
    accelerator, net = accelerate.Accelerator(cpu=True), Net()
    model, optimizer = accelerator.prepare(net, sgd(net))
    if options:
        attached = tersum.accelerate.attach(accelerator, model, optimizer, **options)
    sync = sync and tt.sync(model, optimizer, sync)
    if run.resumes:
        accelerator.load_state(str(run.folder))
    if run.resumes and sync:  # The job that saved this had the adapter's sync=.
        sync.load_state_dict(torch.load(run.folder / f"tersum_state_{run.rank}.pt"))
    for step in run.steps:
        if step == MIDDLE and not run.resumes:
            accelerator.save_state(str(run.folder))
        optimizer.zero_grad()
        accelerator.backward(model(gradient(run.rank, step)))
        accelerator.clip_grad_norm_(model.parameters(), LIMIT)
        optimizer.step()
    if sync:
        sync.average()
    if options:
        attached.finish()
        assert attached.statistics()["sent_bytes"] > 0
    return weights_of(model)


def accelerator(run):
    return _accelerate(run, compressor=TOPK)


def accelerator_diloco(run):
    return _accelerate(run, sync=DILOCO)


def accelerator_unchanged(run):
    return _accelerate(run)


class _Module(lightning.LightningModule):
    def __init__(self, folder):
        super().__init__()
        self.net, self.path = Net(), folder / "middle.ckpt"

    def training_step(self, batch, _):
        return self.net(gradient(self.global_rank, self.global_step))

    def on_train_epoch_end(self):
        if self.global_step == MIDDLE:
            self.trainer.save_checkpoint(self.path)

    def configure_optimizers(self):
        return sgd(self)


def _lightning(run, kind, **options):
    module = _Module(run.folder)
    lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=kind(cluster_environment=LightningEnvironment(), **options),
        max_epochs=STEPS // MIDDLE,
        gradient_clip_val=LIMIT,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, range(MIDDLE), ckpt_path=module.path if run.resumes else None)
    return weights_of(module)


def lightning_trainer(run):
    return _lightning(run, tersum.lightning.TersumStrategy, compressor=TOPK)


def lightning_trainer_diloco(run):
    return _lightning(run, tersum.lightning.TersumStrategy, sync=DILOCO)


def lightning_trainer_unchanged(run):
    return _lightning(run, DDPStrategy)


def fabric(run):
    environment = LightningEnvironment()
    strategy = tersum.lightning.TersumFabricStrategy(TOPK, cluster_environment=environment)
    fabric, net = lightning.Fabric(accelerator="cpu", devices=2, strategy=strategy), Net()
    fabric.launch()
    model, optimizer = fabric.setup(net, sgd(net))
    state = {"model": model, "optimizer": optimizer}
    if run.resumes:
        fabric.load(run.folder / "middle.ckpt", state)
    for step in run.steps:
        if step == MIDDLE and not run.resumes:
            fabric.save(run.folder / "middle.ckpt", state)
        optimizer.zero_grad()
        fabric.backward(model(gradient(run.rank, step)))
        fabric.clip_gradients(model, optimizer, max_norm=LIMIT)
        optimizer.step()
    strategy.finish()
    return weights_of(model)


def _deepspeed(run, compressor):
    import deepspeed

    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # no all-reduce of its own
    for module in "engine", "zero.stage_1_and_2":  # these only print, but collect garbage first
        sys.modules[f"deepspeed.runtime.{module}"].see_memory_usage = lambda *_, **__: None
    deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
    model = Net()
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_clipping": LIMIT,
        "zero_optimization": {"stage": 2, "reduce_bucket_size": 10_000},
        "zero_allow_untested_optimizer": True,
    }
    engine, *_ = deepspeed.initialize(model=model, optimizer=sgd(model), config=config)
    if compressor:
        tt.compress(engine, compressor)
    if run.resumes:
        engine.load_checkpoint(run.folder)
    for step in run.steps:
        if step == MIDDLE and not run.resumes:
            engine.save_checkpoint(run.folder)
        engine.backward(engine(gradient(run.rank, step)))
        engine.step()
    return weights_of(model)


def zero2(run):
    return _deepspeed(run, TOPK)


def zero2_unchanged(run):
    return _deepspeed(run, None)
