"""A training that gets SIGTERM at a chosen moment, saves in its handler, and exits; or resumes.

Its arguments are a folder, and a Job of preemption.py as JSON.
"""

import copy
import importlib
import json
import os
import signal
import sys
import threading
import time
import types
import zlib
from pathlib import Path

import torch
import torch.distributed as dist

STEPS = 6
folder, job = Path(sys.argv[1]), types.SimpleNamespace(**json.loads(sys.argv[2]))
dist.init_process_group("gloo")
rank, is_zero = dist.get_rank(), job.kind.startswith("zero")
processes = [None] * dist.get_world_size()
dist.all_gather_object(processes, os.getpid())

torch.manual_seed(0)
layers = [torch.nn.Linear(96, 96) for _ in range(3)]
model = net = torch.nn.Sequential(layers[0], torch.nn.Tanh(), *layers[1:])
if job.kind == "fsdp2":
    for module in [*layers, net]:
        torch.distributed.fsdp.fully_shard(module)
elif job.kind == "fsdp1":
    policy = torch.distributed.fsdp.wrap.ModuleWrapPolicy({torch.nn.Linear})
    wrap = torch.distributed.fsdp.FullyShardedDataParallel
    model = wrap(net, auto_wrap_policy=policy, device_id=torch.device("cpu"))
inner = optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
if job.kind == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.03)
elif is_zero:
    engines = importlib.import_module("engines")
    zero = {"stage": int(job.kind[-1]), "reduce_bucket_size": 10_000}
    config = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": zero}
    model, optimizer, *_ = engines.deepspeed().initialize(None, net, inner, config=config)

if job.is_patient:
    os.environ["TERSUM_JOIN_TIMEOUT_MS"] = "600000"
    importlib.import_module("tersum.torch._interruptions").PATIENCE = 60
    importlib.import_module("tersum.torch._resume.replicas")._SIGNAL_LINGER = 60
    importlib.import_module("tersum._exchange.fetch").LINGER = 600
parts = {"optimizer": optimizer}
if job.entry == "direct":
    tt = importlib.import_module("tersum.torch")
    if job.sync:
        parts["tersum"] = tt.sync(model, optimizer, job.sync)
    else:
        parts["tersum"] = tt.compress(model, job.compressor, weights=job.weights)
    if job.overlap:
        tt.overlap(optimizer, model)


def weights():
    """This rank's weights, which takes no communication."""
    if job.kind == "fsdp1":
        flat = [handle.flat_param for handle in flat_handles()]
        return [getattr(one, "_local_shard", one.data) for one in flat]  # The first pass sets it.
    if job.kind == "fsdp2":
        # A signal inside FSDP's own swap of a module's parameters leaves some of them unsharded.
        pairs = zip(net.state_dict().values(), inner.param_groups[0]["params"])
        shards = [value if hasattr(value, "to_local") else own.detach() for value, own in pairs]
        return [shard.to_local() for shard in shards]
    return [getattr(one, "ds_tensor", one).detach() for one in net.parameters()]


def flat_handles():
    return [module._handle for module in model.fsdp_modules(model) if module._handle]


def file():
    return folder / f"saved-{0 if job.saver == 'rank 0' else rank}.pt"


def save():
    if updating:
        print("the weights may be half updated", flush=True)
    if job.saver == "engine":
        model.save_checkpoint(folder, "last")
    elif rank == 0 or job.saver != "rank 0":
        state = {"weights": weights(), **{name: one.state_dict() for name, one in parts.items()}}
        torch.save(copy.deepcopy(state) if job.copies else state, file())
    (folder / f"done-{rank}").touch()


def load():
    """Returns the steps that the state of sync() has counted, or else that all ranks have made."""
    if job.saver == "engine":
        model.load_checkpoint(folder, "last")
    else:
        state = torch.load(file(), weights_only=False)
        for own, saved in zip(weights(), state["weights"]):
            own.copy_(saved)
        if is_zero:
            state["optimizer"] = [state["optimizer"]] * len(processes)
        for name, one in parts.items():
            one.load_state_dict(state[name])
    for parameter in [one for one, state in inner.state.items() if "exp_avg_sq" not in state]:
        del inner.state[parameter]  # the signal came while Adam was creating this state
    steps = torch.tensor(max((int(one.get("step", 0)) for one in inner.state.values()), default=0))
    own_steps = int(steps)
    dist.all_reduce(steps, dist.ReduceOp.MAX if job.sync else dist.ReduceOp.MIN)
    if own_steps != steps:
        print("a rank skips steps", flush=True)
    if job.sync and job.entry == "direct":
        return parts["tersum"].statistics()["steps"] or int(steps)
    return int(steps)


class Preempted(BaseException):  # PyTorch turns an Exception into another in places
    pass


def leave(*_):
    sys.settrace(None)
    if job.handler == "raises":
        raise Preempted
    flags.append(True)
    if job.handler == "exits":
        save()
        sys.exit(job.status)


def send():
    with (folder / "signal").open("a") as times:
        print(time.monotonic(), file=times)
    for process in sorted(processes, key=lambda one: one == os.getpid()):
        if job.reaches == "all" or process == os.getpid():
            os.kill(process, signal.SIGTERM)


def trace(frame, event, _):
    """Counts the lines that Python runs, and sends the signal at one of them."""
    if event == "line":
        counts["lines"] += 1
        counts["our lines"] += frame.f_globals.get("__name__", "").startswith("tersum.")
        if counts.get(job.trigger) == job.at:
            sys.settrace(None)
            send()
            return None
    return trace


def arrive(place):
    if step == job.step and job.trigger == place and job.rank in (None, rank):
        send()
    if job.trigger == "apart" and place == "loading" and step == job.step - 1 + rank:
        send()  # A rank that makes local steps can be a step ahead when the signal comes.


def hold_up(*_, **__):
    """Stands for a slow rank, for which rank 0 is waiting when the signal comes."""
    time.sleep(0.5)
    send()
    time.sleep(600)


def train():
    x = torch.randn(8, 96, generator=torch.Generator().manual_seed(100 * step + rank))
    arrive("loading")
    updating.extend([True] * job.overlap)
    output = model(x)
    updating.clear()
    output.register_hook(lambda _: arrive("backward"))
    loss = (output - x).square().mean()
    arrive("forward")
    if job.trigger == "waiting" and step == job.step and rank == 1:
        hold_up()
    model.backward(loss) if is_zero else loss.backward()
    arrive("gradients")
    updating.append(True)
    (model if is_zero else optimizer).step()
    updating.clear()
    if not is_zero:
        optimizer.zero_grad()


if job.trigger == "connecting" and rank == 1:
    sys.modules["tersum.torch._groups"].ExactCommunicator = hold_up
measured, flags, updating = {}, [], []
reasons_to_save = (Preempted, dist.DistError) if job.handler == "flags" else Preempted
signal.signal(signal.SIGTERM, leave)
try:
    dist.barrier()  # A faster rank may send the signal while this one is still here.
    for step in range(load() if job.resumes else 0, STEPS):
        counts, start = {"lines": 0, "our lines": 0}, time.monotonic()
        is_chosen = step == job.step and rank == job.rank
        if is_chosen and job.trigger == "seconds":
            threading.Timer(job.at, send).start()
        elif (is_chosen and job.trigger in counts) or (job.trigger == "count" and step in (0, 3)):
            sys.settrace(trace)
        train()
        sys.settrace(None)
        if is_chosen and counts.get(job.trigger, job.at) < job.at:
            send()  # this step was shorter than the one that was measured
        if flags:
            raise Preempted
        measured[step] = {**counts, "seconds": time.monotonic() - start}
    if job.trigger == "seconds":
        time.sleep(600)
except reasons_to_save:
    save()
    sys.exit(job.status)
digest = zlib.crc32(b"".join(one.numpy().tobytes() for one in weights()))
(folder / f"result-{rank}.json").write_text(json.dumps({"hash": digest, "measured": measured}))
