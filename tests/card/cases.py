"""Has the programs of the check. They do what users do on a GPU, and know nothing of Tersum."""

import gc
from collections.abc import Callable
from typing import NamedTuple

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from loops import (
    DEVICE,
    ON_GPU,
    RATE,
    adamw,
    batch,
    batches,
    ddp,
    fsdp2,
    join,
    llama,
    loader,
    step,
    train_stage,
)
from recording import record
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from trainers import with_lightning, with_trainer, zero

FSDP2 = {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}}


class Case(NamedTuple):
    """Describes one program."""

    run: Callable[[], None]
    models: int  # Tersum must take over so many. A model that is wrapped anew counts again.
    variables: dict  # for its environment


CASES = {}


def case(models, **variables):
    """Returns a decorator that adds a function to CASES, under its own name."""

    def register(function):
        CASES[function.__name__] = Case(function, models, variables)
        return function

    return register


@case(models=2)
def trainer_fsdp2():
    """The Trainer runs FSDP2 with recomputed activations and a sharded checkpoint."""
    with_trainer(gradient_checkpointing=True, **FSDP2)


@case(models=2)
def trainer_lora():
    """The Trainer runs FSDP2 with PEFT's adapters on frozen weights in bf16."""
    import peft

    def make_model():
        lora = peft.LoraConfig(
            r=32, lora_alpha=64, target_modules="all-linear", task_type="CAUSAL_LM"
        )
        return peft.get_peft_model(llama(dtype=torch.bfloat16), lora)

    with_trainer(make_model, learning_rate=4 * RATE, gradient_checkpointing=True, **FSDP2)


@case(models=2)
def trainer_fsdp1():
    """The Trainer runs FSDP1 with prefetching in both passes and a full checkpoint."""
    config = {
        "version": 1,
        "backward_prefetch": "backward_pre",
        "forward_prefetch": True,
        "sync_module_states": ON_GPU,
        "activation_checkpointing": True,
        "state_dict_type": "FULL_STATE_DICT",
    }
    with_trainer(fsdp=True, fsdp_config=config)


@case(models=2)
def trainer_zero2():
    """The Trainer runs ZeRO 2."""
    with_trainer(deepspeed=zero(2))


@case(models=2)
def trainer_zero3():
    """The Trainer runs ZeRO 3 with recomputed activations, and gathers the weights to save them."""
    config = zero(
        3, stage3_param_persistence_threshold="auto", stage3_gather_16bit_weights_on_model_save=True
    )
    with_trainer(gradient_checkpointing=True, deepspeed=config)


@case(models=1)
def lightning_fp16():
    """Lightning runs DDP with a GradScaler and forked workers, and one rank overflows once."""
    from lightning.pytorch.plugins import MixedPrecision

    scaler = torch.amp.GradScaler(DEVICE.type, init_scale=1024)
    precision = MixedPrecision("16-mixed", DEVICE.type, scaler)
    with_lightning("ddp", [precision], overflows=True, workers=2)


@case(models=1)
def lightning_fsdp():
    """Lightning runs FSDP1 with two micro-batches."""
    from lightning.pytorch.strategies import FSDPStrategy
    from transformers.models.llama.modeling_llama import LlamaDecoderLayer

    class FSDPOnCPUs(FSDPStrategy):
        """Lightning demands a GPU only for its own class."""

    kind = FSDPStrategy if ON_GPU else FSDPOnCPUs
    strategy = kind(auto_wrap_policy={LlamaDecoderLayer})
    with_lightning(strategy, precision="bf16-mixed", accumulate_grad_batches=2)


def _note_graphs():
    """Notes what has been compiled and captured, so that Tersum may cost the program no graph."""
    counters = torch._dynamo.utils.counters
    captured = sum(type(one) is torch.cuda.CUDAGraph for one in gc.get_objects())
    record.finished[-1].facts += [
        f"{counters['stats']['unique_graphs']} graphs",
        f"{counters['inductor']['cudagraph_skips']} skipped and {captured} captured CUDA graphs",
    ]


@case(models=1)
def compile_fsdp2():
    """Inductor compiles each block of a model under FSDP2."""
    join()
    model = llama()
    for layer in model.model.layers:
        layer.compile(backend="inductor" if ON_GPU else "aot_eager", dynamic=False)
    train_stage("trained", fsdp2(model), batches(6))
    _note_graphs()


@case(models=1)
def cuda_graphs_ddp():
    """DDP is compiled into CUDA graphs, of which some are captured while buckets are in flight."""
    join()
    options = {"mode": "reduce-overhead"} if ON_GPU else {"backend": "aot_eager"}
    model = ddp(llama(layers=2), bucket_cap_mb=20 if ON_GPU else 1)
    model = torch.compile(model, dynamic=False, **options)
    train_stage("trained", model, batches(7), torch.compiler.cudagraph_mark_step_begin)
    _note_graphs()


@case(models=2, PYTORCH_CUDA_ALLOC_CONF="expandable_segments:True")
def expandable():
    """The allocator grows its segments as lengths vary, and empty_cache() unmaps their pages."""
    join()
    data = [batch(number, longer) for number, longer in enumerate((0, 96, 32, 128, 64))]
    # FSDP2 of PyTorch 2.11 crashes with empty_cache() here, also without Tersum.
    train_stage("fsdp2", fsdp2(llama(), reduce_dtype=torch.bfloat16), data)
    model, empty = ddp(llama(), gradient_as_bucket_view=True), torch.cuda.empty_cache
    train_stage("ddp", model, data, after_step=empty, before_backward=empty)
    if ON_GPU:
        assert any(segment.get("is_expandable") for segment in torch.cuda.memory_snapshot())


@case(models=2, PYTORCH_CUDA_ALLOC_CONF="backend:cudaMallocAsync")
def malloc_async():
    """CUDA's own pools replace PyTorch's allocator."""
    join()
    train_stage("fsdp2", fsdp2(llama()), batches(5))
    train_stage("ddp", ddp(llama()), batches(5), after_step=torch.cuda.empty_cache)
    if ON_GPU:
        assert torch.cuda.get_allocator_backend() == "cudaMallocAsync"


def _allocate_too_much(*_):
    """Makes the allocator free its cache and raise, without taking memory from anybody else."""
    torch.empty(2**42 if ON_GPU else 2**60, dtype=torch.uint8, device=DEVICE)


def _failing_step(model, optimizer, **options):
    """Makes a step that must run out of memory, and drops its gradients."""
    try:
        step(model, optimizer, batch(9), **options)
    except RuntimeError as error:
        if not (isinstance(error, torch.OutOfMemoryError) or "can't allocate" in str(error)):
            raise
    else:
        raise AssertionError("the step has not run out of memory")
    optimizer.zero_grad()


@case(models=3)
def out_of_memory():
    """FSDP2 goes on after a failed loss. DDP is wrapped anew after a failed backward pass."""
    join()
    model = fsdp2(llama())
    optimizer = adamw(model)
    record.begin(model, optimizer)
    for number in range(4):
        if number == 2:
            _failing_step(model, optimizer, before_backward=_allocate_too_much)
            gc.collect()
            torch.cuda.empty_cache()
        step(model, optimizer, batch(number))
    record.finish("fsdp2", model, optimizer)

    net = llama().to(DEVICE)
    model, optimizer = ddp(net, bucket_cap_mb=10 if ON_GPU else 0.2), adamw(net)
    record.begin(model, optimizer)
    for number in range(5):
        if number == 2:
            with net.model.layers[1].mlp.down_proj.weight.register_hook(_allocate_too_much):
                _failing_step(model, optimizer)
            del model
            gc.collect()
            torch.cuda.empty_cache()
            model = ddp(net)
        step(model, optimizer, batch(number))
    record.finish("ddp", model, optimizer)


@case(models=1)
def async_save():
    """FSDP2 trains on while async_save() writes, and then goes back to that checkpoint.

    NCCL starts eagerly, and a DataLoader forks its workers before and after the first step.
    """
    join(device_id=DEVICE if ON_GPU else None)
    place = {"checkpoint_id": "checkpoint", "process_group": dist.new_group(backend="gloo")}
    model = fsdp2(llama())
    optimizer = adamw(model)

    def state():
        return dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(model, optimizer)))

    def epoch(steps):
        for inputs in loader(steps, num_workers=2, multiprocessing_context="fork"):
            step(model, optimizer, inputs.to(DEVICE, non_blocking=True))

    record.begin(model, optimizer)
    epoch(3)
    saving = dcp.async_save(state(), **place)
    for number in range(2):
        step(model, optimizer, batch(number))
    saving.result()
    record.finish("saved", model, optimizer)
    loaded = state()
    dcp.load(loaded, **place)
    set_state_dict(model, optimizer, **loaded)
    epoch(2)
    record.finish("loaded", model, optimizer)


@case(models=2, CUBLAS_WORKSPACE_CONFIG=":4096:8")
def debugging():
    """The program uses deterministic algorithms, lists its waits for the GPU, and is profiled."""
    torch.use_deterministic_algorithms(True)
    join()
    data = batches(6)
    for wrap in fsdp2, ddp:
        model = wrap(llama())
        optimizer = adamw(model)
        record.begin(model, optimizer)
        for inputs in data[:3]:  # The first steps set things up, and may wait.
            step(model, optimizer, inputs)
        with record.noting_waits():
            for inputs in data[3:5]:
                step(model, optimizer, inputs)
        record.finish(wrap.__name__, model, optimizer)
    with torch.profiler.profile(record_shapes=True, profile_memory=True) as profile:
        step(model, optimizer, data[5])
    profile.export_chrome_trace(f"trace-{dist.get_rank()}.json")
    record.finish("profiled", model, optimizer)
