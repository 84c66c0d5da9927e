"""Under a sync method, each file that a trainer saves has the training of all ranks.

Column r of the weight learns only from rank r, by 0.1 in each step. No sync round falls into these
runs, so one rank's own weights would have a column of zeros.
"""

import os

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from torch import nn

METHOD, STEPS = "local:steps=100", 6


class Columns(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(2))

    def forward(self, labels):
        return {"loss": -self.weight[dist.get_rank()]}


def check(weight, steps):
    torch.testing.assert_close(weight, torch.full((2,), 0.05 * steps))


def _rank(rank, function, folder):
    os.environ.update(LOCAL_RANK=str(rank.rank))
    function(folder)


def run(function, folder, **variables):
    variables.update(LOCAL_WORLD_SIZE="2", TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")
    run_ranks(_rank, function, folder, backend=None, environment=variables)


def under_the_trainer(folder):
    from safetensors.torch import load_file
    from tersum.transformers import TersumCallback
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class SavesOnce(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save |= state.global_step == 1

    best = {"save_strategy": "best", "eval_strategy": "steps", "metric_for_best_model": "loss"}
    for name, options, saved in [
        ("steps", {"save_steps": 4}, (1, 4, STEPS)),
        ("best", {**best, "eval_steps": 2}, (1, 2, 4, STEPS)),
    ]:
        options.update(optim="sgd", learning_rate=0.1, lr_scheduler_type="constant")
        options.update(report_to="none", disable_tqdm=True, use_cpu=True, max_grad_norm=0)
        arguments = TrainingArguments(folder / name, max_steps=STEPS, **options)
        data, callbacks = [{"labels": 0}] * 16, [TersumCallback(sync=METHOD), SavesOnce()]
        trainer = Trainer(
            Columns(), arguments, train_dataset=data, eval_dataset=data, callbacks=callbacks
        )
        trainer.train()
        dist.barrier()
        check(trainer.model.weight.detach(), STEPS)
        for step in saved:
            check(load_file(folder / name / f"checkpoint-{step}/model.safetensors")["weight"], step)


def under_lightning(folder):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint, StochasticWeightAveraging
    from tersum.torch import _launcher

    class Module(Columns, lightning.LightningModule):
        def training_step(self, batch, _):
            return self(batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def fit(*callbacks):
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        options = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "max_epochs": 1}
        module = Module()
        lightning.Trainer(callbacks=list(callbacks), **options, **quiet).fit(module, range(STEPS))
        return module

    _launcher.install()
    every = {"dirpath": folder, "save_top_k": -1}
    module = fit(
        ModelCheckpoint(filename="{step}", every_n_train_steps=4, **every),
        ModelCheckpoint(filename="{step}", every_n_train_steps=5, save_weights_only=True, **every),
    )
    check(module.weight.detach(), STEPS)
    for step in 4, 5:
        saved = torch.load(folder / f"step={step}.ckpt", weights_only=False)
        check(saved["state_dict"]["weight"], step)
    with pytest.raises(ValueError, match="StochasticWeightAveraging keeps a moving average"):
        fit(StochasticWeightAveraging(0.1), ModelCheckpoint(folder))


def elsewhere(_):
    import tersum.accelerate
    from accelerate import Accelerator
    from tersum.lightning import TersumFabricStrategy
    from tersum.torch import _launcher

    refusal = rf'tersum.torch.sync\(model, optimizer, "{METHOD}"\).*\n +sync.average\(\)'
    _launcher.install()
    with pytest.raises(ValueError, match=refusal):
        TersumFabricStrategy(sync=METHOD)
    accelerator, net = Accelerator(cpu=True), Columns()
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.1))
    with pytest.raises(ValueError, match=refusal):
        tersum.accelerate.attach(accelerator, model, optimizer, sync=METHOD)
    with pytest.raises(ValueError, match=refusal):
        accelerator.backward(model(0)["loss"])


def test_the_checkpoints_of_the_trainer_have_the_average(tmp_path):
    run(under_the_trainer, tmp_path)


def test_the_checkpoints_of_lightning_have_the_average(tmp_path):
    run(under_lightning, tmp_path, TERSUM_TORCH_SYNC=METHOD)


def test_accelerate_and_fabric_are_refused_with_the_remedy(tmp_path):
    run(elsewhere, tmp_path, TERSUM_TORCH_SYNC=METHOD)
