"""Programs of DeepSpeed, Lightning and Accelerate give their plain results under TERSUM_AUTO."""

import copy
import os
import pickle
import sys

import lightning
import pytest
import torch
import torch.distributed as dist
import transformers
from engines import deepspeed, engine_of
from lightning.fabric.plugins.environments import TorchElasticEnvironment
from programs.options import take_cpus_for_gpus
from torch import nn
from torch.distributed.tensor import parallel
from unchanged import (
    LEAN,
    LEFT,
    TAKEN,
    Block,
    Net,
    batch,
    flat,
    run,
    same,
    traces_of_tersum,
    wrapped,
)

pytestmark = pytest.mark.long

LOCAL = "TERSUM_TORCH_ACCUMULATION=local"


def engine_with_sgd(net, stage, passes=2, parameters=None, **config):
    given = torch.optim.SGD(parameters or net.parameters(), 0.1)
    return engine_of(net, stage, given=given, gradient_accumulation_steps=passes, **config)


def steps(engine, numbers=range(4)):
    for number in numbers:
        engine.backward(engine(batch(number)))
        engine.step()
    return flat(engine.module)


class Routed(nn.Module):
    def __init__(self):
        super().__init__()
        self.moe = deepspeed().moe.layer.MoE(96, Block(), 2, 2, use_rts=False, min_capacity=8)

    def forward(self, x):
        return x + self.moe(x)[0]


def unsupported(rank, what):
    net, library = Net(), deepspeed()
    if what == "pipeline":
        layers = [net.first, *net.layers, net.last]
        model = library.pipe.PipelineModule(layers, num_stages=2, loss_fn=nn.functional.mse_loss)
        engine = engine_with_sgd(model, 1)
        engine.train_batch(iter([(batch(0), batch(1))] * 2))
        return flat(model)
    if what == "mixture-of-experts":
        net.layers[1] = Routed()
        split = library.moe.utils.split_params_into_different_moe_groups_for_optimizer
        engine = engine_with_sgd(
            net, 2, parameters=split({"params": [*net.parameters()], "name": ""})
        )
    else:
        engine = engine_with_sgd(net, 2)
        if rank == 1:  # as another release would
            del type(engine)._load_checkpoint
    weights = steps(engine)
    assert traces_of_tersum(engine) == []
    return weights


@pytest.mark.parametrize("what", ["pipeline", "mixture-of-experts", "supports DeepSpeed 0.18.4 to"])
def test_an_unsupported_engine_is_left_alone(what):
    said = same(unsupported, what, auto=LEAN, tolerance=0)
    assert LEFT in said and what in said and TAKEN not in said


def calls_the_module(rank):
    engine = engine_with_sgd(Net(), 2, passes=1)
    for number in range(4):
        engine.backward(engine.module(batch(number)))
        engine.step()
    return flat(engine.module)


def test_a_program_that_bypasses_its_engine_hears_of_it():
    assert "Call DeepSpeed's engine" in same(calls_the_module, auto=LEAN, tolerance=0)


def rank_0_goes_first(rank, stage, what):
    engine = engine_with_sgd(Net(), stage)
    with deepspeed().zero.GatheredParameters(list(engine.module.parameters())):
        if rank == 0:
            with torch.set_grad_enabled(what != "evaluation"):
                loss = engine(batch(9))
        if rank == 0 and what == "backward":
            with engine.no_sync():
                engine.backward(loss)
        dist.barrier()
    return steps(engine)


@pytest.mark.parametrize(
    ("stage", "what", "hosts"),
    [(2, "evaluation", "ab"), (1, "evaluation", "aa"), (2, "forward", "ab"), (1, "backward", "ab")],
)
def test_rank_0_may_run_a_pass_before_the_first_step(stage, what, hosts):
    assert (TAKEN if hosts == "ab" else LEFT) in same(rank_0_goes_first, stage, what, hosts=hosts)


def resumed(rank, stage, how):
    engine = engine_with_sgd(Net(), stage)
    steps(engine)
    engine.save_checkpoint("first")
    folders = {"goes on": [], "in turns": ["first"], "saves again": ["first", "second"]}
    for folder in folders[how]:
        engine = engine_with_sgd(Net(), stage)
        for turn in range(2):
            if turn == rank:
                _, client_state = engine.load_checkpoint(folder)
                assert "tersum" not in str(list(client_state))
            dist.barrier()
        if how == "saves again" and folder == "first":
            engine.save_checkpoint("second")
    return steps(engine, range(4, 8))


@pytest.mark.ci(only=["qint:bits=4+ef"])
@pytest.mark.parametrize("spec", [LEAN, "qint:bits=4+ef"])
def test_a_checkpoint_that_is_loaded_before_the_decision_resumes_bitwise(spec):
    whole = run(resumed, 2, "goes on", auto=spec).results
    for how in "in turns", "saves again":
        ours = run(resumed, 2, how, auto=spec)
        torch.testing.assert_close(ours.results, whole, rtol=0, atol=0)
        assert "residuals" not in ours.said


def between_micro_batches(rank, stage, call):
    engine, seen = engine_with_sgd(Net(), stage, passes=3), []
    weight = engine.module.layers[1].up.weight
    for number in range(6):
        engine.backward(engine(batch(number)))
        if call == "zero_grad" and number == 1:
            engine.zero_grad()
            engine.optimizer.zero_grad()
        elif call != "zero_grad":
            seen.append(getattr(deepspeed().utils, call)(weight))
        engine.step()
    return flat(engine.module), seen


@pytest.mark.parametrize(
    ("stage", "call"), [(2, "zero_grad"), (3, "zero_grad"), (3, "safe_get_full_grad")]
)
def test_no_program_can_tell_local_accumulation_under_zero(stage, call):
    assert f"{LOCAL}\n" in same(between_micro_batches, stage, call)


def reads_local_gradients(rank):
    """Only rank 1 reads its local gradient, after each micro-batch."""
    engine, seen = engine_with_sgd(Net(), 3), []
    for number in range(6):
        engine.backward(engine(batch(number)))
        if rank == 1:
            seen.append(deepspeed().utils.safe_get_local_grad(engine.module.first.weight).clone())
        engine.step()
    return flat(engine.module), seen


def test_reading_local_gradients_in_the_first_step_turns_local_accumulation_off():
    said = same(reads_local_gradients)
    assert f"{LOCAL}\n" in said and "are reduced after every micro-batch" in said


def reads_local_gradients_late(rank):
    engine = engine_with_sgd(Net(), 3)
    weight = engine.module.first.weight
    for number in range(2):
        engine.backward(engine(batch(number)))
        if number == 1:  # The gradients are complete after a step's last micro-batch.
            deepspeed().utils.safe_get_local_grad(weight)
        engine.step()
    engine.backward(engine(batch(2)))
    with pytest.raises(RuntimeError, match="TERSUM_TORCH_ACCUMULATION=none"):
        deepspeed().utils.safe_get_local_grad(weight)
    engine.step()
    steps(engine, [3])


def test_a_first_read_in_a_later_step_is_refused_with_the_remedy():
    run(reads_local_gradients_late, auto="none")


def resumes_under_zero_3(rank):
    engine, second = engine_with_sgd(Net(), 3), engine_with_sgd(Net(), 3)
    steps(engine)
    engine.save_checkpoint("folder")
    second.load_checkpoint("folder")
    assert torch.equal(steps(engine, range(4, 8)), whole := steps(second, range(4, 8)))
    return whole


def test_a_resume_and_the_printed_variables_repeat_local_accumulation_bitwise():
    chosen = run(resumes_under_zero_3, auto=LEAN)
    assert f"{LOCAL}\n" in chosen.said
    fixed = run(resumes_under_zero_3, auto=LEAN, environment=dict([LOCAL.split("=")]))
    torch.testing.assert_close(fixed.results, chosen.results, rtol=0, atol=0)


class Lit(lightning.LightningModule):
    """It logs the gradients' norm after each micro-batch, and moves them into sums of its own."""

    def __init__(self, kind):
        super().__init__()
        self.kind, self.net, self.norms, self.sums = kind, Net(), [], {}

    def configure_model(self):
        if self.kind == "fsdp2":
            wrapped("fsdp2", self.net, mesh=self.device_mesh["data_parallel"])
        for layer in self.net.layers if self.kind == "tensor" else ():
            plan = {"up": parallel.ColwiseParallel(), "down": parallel.RowwiseParallel()}
            parallel.parallelize_module(layer, self.device_mesh["tensor_parallel"], plan)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, foreach=False)

    def training_step(self, x, _):
        return self.net(x)

    def on_after_backward(self):
        gradient = self.net.last.weight.grad
        self.norms.append(getattr(gradient, "_local_tensor", gradient).norm())
        for one in self.parameters():
            self.sums[one], one.grad = self.sums.get(one, 0) + one.grad, None

    def on_before_optimizer_step(self, _):
        if self.kind == "alone":  # Otherwise rank 0 may finish before rank 1 has begun to train.
            dist.barrier()
        for one in self.parameters():
            one.grad = self.sums.pop(one)


def fit(rank, kind):
    options = {"strategy": "auto", "devices": 1}
    if kind != "alone":
        sizes = (2, 1) if kind == "fsdp2" else (1, 2)
        options = {"strategy": lightning.pytorch.strategies.ModelParallelStrategy(*sizes)}
        options.update(devices=2, plugins=[TorchElasticEnvironment()])
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar"], False)
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=1,
        accumulate_grad_batches=3,
        use_distributed_sampler=False,
        **options,
        **quiet,
    )
    module = Lit(kind)
    trainer.fit(module, torch.utils.data.DataLoader([batch(one) for one in range(9)], None))
    return flat(module), module.norms


def test_fsdp_under_lightning_shows_whole_gradients_after_each_micro_batch():
    said = same(fit, "fsdp2", backend=None)
    assert "WEIGHTS=delta TERSUM_TORCH_ACCUMULATION=none" in said
    assert f"{LOCAL} would send gradients once per step instead of 3 times" in said


@pytest.mark.parametrize(
    ("kind", "words"),
    [("tensor", "are DTensors that fully_shard() does not"), ("alone", "did not train a model")],
)
def test_a_trainer_without_data_parallelism_runs(kind, words):
    said = same(fit, kind, hosts="aa", backend="gloo" if kind == "alone" else None, tolerance=0)
    assert words in said.partition("this job is not compressed")[2]


def accelerated(rank, version, has_second_model):
    os.environ["ACCELERATE_USE_FSDP"] = "true"
    take_cpus_for_gpus()
    accelerate = sys.modules["accelerate"]
    plugin = accelerate.FullyShardedDataParallelPlugin(
        fsdp_version=version,
        auto_wrap_policy="transformer_based_wrap",
        transformer_cls_names_to_wrap=["Block"],
        **{"use_orig_params": True} if version == 1 else {},
    )
    passes = accelerate.utils.GradientAccumulationPlugin(num_steps=3, sync_each_batch=True)
    accelerator = accelerate.Accelerator(fsdp_plugin=plugin, gradient_accumulation_plugin=passes)
    model = Net()
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    second, norms = wrapped(f"fsdp{version}"), []
    its_optimizer = torch.optim.SGD(second.parameters(), 0.1)
    for number in range(6):
        with accelerator.accumulate(model):
            accelerator.backward(model(batch(number)))
            if has_second_model:  # It is updated in each micro-batch.
                second(batch(number)).backward()
                its_optimizer.step()
                its_optimizer.zero_grad()
            else:
                gradients = [one.grad for one in model.parameters() if one.grad is not None]
                norms += [getattr(one, "_local_tensor", one).norm() for one in gradients]
            optimizer.step()
            optimizer.zero_grad()
    return flat(model), flat(second), norms


@pytest.mark.parametrize("version", [1, 2])
def test_with_sync_each_batch_a_program_reads_whole_gradients(version):
    assert f"{LOCAL} would send" in same(accelerated, version, False)


@pytest.mark.parametrize("version", [1, 2])
def test_accelerates_sign_is_only_for_the_models_that_it_has_prepared(version):
    said = same(accelerated, version, True, environment=dict([LOCAL.split("=")]))
    assert said.count(TAKEN) == 2 and "saves nothing" not in said


class Scored(Net):
    def forward(self, x):
        return {"loss": super().forward(x)}


def with_copied_callbacks(rank):
    rows, callbacks = [{"x": row} for row in torch.ones(32, 32).cumsum(0) / 32], []
    options = {"max_steps": 2, "use_cpu": True, "save_strategy": "no", "optim": "sgd"}
    for copied in copy.deepcopy, lambda one: pickle.loads(pickle.dumps(one)):
        arguments = transformers.TrainingArguments("output", report_to="none", **options)
        trainer = transformers.Trainer(Scored(), arguments, train_dataset=rows, callbacks=callbacks)
        trainer.train()
        found = trainer.callback_handler.callbacks
        callbacks = copied([one for one in found if type(one).__module__.startswith("tersum")])
        assert len(callbacks) == 1


def test_a_program_may_copy_the_callbacks_of_its_trainer_and_use_them_again():
    said = run(with_copied_callbacks, auto=LEAN).said
    assert said.count(TAKEN) == 2
