"""What a rank does: it runs programs one after the other, and writes down how each has ended."""

import datetime
import faulthandler
import gc
import json
import os
import time
import traceback
import warnings
import zlib

import torch
import torch.distributed as dist

from . import micro_batches, oracle
from .entries import PRODUCTS
from .references import reference_of
from .training import Training

CPU = torch.device("cpu")
GRACE = datetime.timedelta(seconds=1)  # for the other ranks to raise the same error


def _of_all_ranks(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def _holders(program, name):
    """The other ranks that have the same part of a parameter as this one."""
    rank, sides = dist.get_rank(), program.sides
    if program.hook_form == "subgroup":
        return [rank]
    shards = 2 if program.mesh == "hybrid" else program.ranks if program.is_fsdp else 1
    layer, _, kind = name.partition(".")
    is_split = layer in program.split_layers and (layer, kind) != ("last", "bias")
    return [
        other
        for other in range(program.processes)
        if (other // sides - rank // sides) % shards == 0
        and not (is_split and other % sides != rank % sides)
    ]


def _differing_replica(program, weights):
    """The name of a weight whose replicas are not bitwise identical; or None."""
    values = [w.flatten().view(torch.uint8).numpy() for w in weights.values()]
    own = torch.tensor([zlib.crc32(value) for value in values])
    everyone = own.new_empty(dist.get_world_size(), len(own))
    dist.all_gather(list(everyone), own)
    differing = [
        name
        for name, hashes in zip(weights, everyone.T.tolist())
        if len({hashes[rank] for rank in _holders(program, name)}) > 1
    ]
    return next((names[0] for names in _of_all_ranks(differing) if names), None)


class Worker:
    def __init__(self, rank, folder, limit, products):
        self.rank, self.limit, self.products = rank, limit, products
        self.journal = os.open(f"{folder}/{rank.rank}.journal", os.O_WRONLY | os.O_CREAT)
        self.store = dist.FileStore(f"{folder}/store", rank.size)
        self.groups = {"gloo": None}
        self.stage = self.training = None
        self.is_plain = True  # whether this process has run nothing of Tersum's

    def write(self, index, **record):
        record.update(index=index, cpu_seconds=time.process_time())
        os.write(self.journal, json.dumps(record).encode() + b"\n")

    def begin(self, index, stage):
        self.stage, self.training, self.began = stage, None, time.monotonic()
        self.is_plain = self.is_plain and stage == "reference"
        self.write(index, stage=stage, is_plain=self.is_plain)
        faulthandler.dump_traceback_later(self.limit, exit=True)

    def reference(self, index, program, reading):
        self.begin(index, "reference")
        device = self.rank.device
        if program.is_fsdp or device.type != "cuda":
            device = CPU  # Gloo does not take the device
        entry = reference_of(program)(
            program, self.rank.rank // program.sides, device, None, reading
        )
        training = Training(program, entry)
        return training.run(), training.initial

    def product(self, index, program, name):
        self.begin(index, "product")
        group = self.groups.get(program.group)  # `auto` makes its own
        rank = self.rank.rank // program.sides
        entry = self.products[name](program, rank, self.rank.device, group)
        self.training = Training(program, entry)
        # What Dynamo traces, and so how it rounds, depends on its cache.
        if program.compiled or program.compiled_model:
            torch.compiler.reset()
        with entry.process():
            return self.training.run()

    def judge_lossy(self, index, program, expected, initial):
        """compress() and the launcher give the same bits, though only one makes the detours."""
        results = []
        for way, name in ("compress", "lossy"), ("launcher", "launcher"):
            own = program if way == program.detours_in else program.without_detours()
            weights, observed = self.product(index, own, name)
            results.append((weights, {k: v for k, v in observed.items() if "detour" not in k}))
            if apart := _differing_replica(program, weights):
                return "wrong", f"with {way} the ranks end with different values of {apart}"
        if not all(_of_all_ranks(oracle.is_finite(results[0]))):
            return "wrong", "the result of compress() is not finite"
        for rank, reason in enumerate(_of_all_ranks(oracle.difference(*results, initial, 0.0))):
            if reason:
                return "wrong", f"rank {rank}: between compress() and the launcher, {reason}"
        if program.lean:
            distances = _of_all_ranks(oracle.distances(results[0][0], expected[0], initial))
            error, way = (sum(squares) ** 0.5 for squares in zip(*distances))
            if not error <= oracle.TOLERANCE_LEAN * way:
                return "wrong", f"the weights are off by {error:.3g}, and have moved by {way:.3g}"
        return "equal", "the same bits"

    def judge(self, index, program):
        """The verdict on a program that no rank ends with an error, and its reason."""
        readings = reference_of(program).readings
        expected, initial = self.reference(index, program, readings[0])
        if not all(_of_all_ranks(oracle.is_finite(expected))):
            return "invalid", "the reference is not finite"
        if program.entry == "lossy":
            return self.judge_lossy(index, program, expected, initial)
        result = self.product(index, program, program.entry)
        apart = _differing_replica(program, result[0])
        share = oracle.tolerance(program, self.rank.device)
        if (program.entry, program.scaler) == ("sync", "one_overflows"):
            share = 1.0  # it is open whether the others skip the step, too: ranks must only agree
            result, expected = (result[0], {}), (expected[0], {})
        reasons = _of_all_ranks(oracle.difference(result, expected, initial, share))
        for reading in readings[1:] if any(reasons) else ():
            expected, initial = self.reference(index, program, reading)
            if not any(_of_all_ranks(oracle.difference(result, expected, initial, share))):
                reasons = []
        for rank, reason in enumerate(reasons):
            if reason:
                return "wrong", f"rank {rank}: {reason}"
        if apart:
            return "wrong", f"the ranks end with different values of {apart}"
        return "equal", "within the tolerance" if share else "the same bits"

    def has_changed_weights(self):
        training = self.training
        if training is None or not training.started:
            return False
        if training.stepped:
            return True
        now = training.weights()
        return any(  # in the middle of a pass FSDP shows whole weights in place of shards
            now[name].shape == weight.shape and not torch.equal(now[name], weight)
            for name, weight in training.initial.items()
        )

    def fail(self, index, error):
        """Writes down an error. Returns whether the ranks can go on together."""
        now = time.monotonic()
        traceback.print_exc()
        if self.stage == "reference":
            verdict = "invalid"
        elif not oracle.is_refusal(error):
            verdict = "crash"
        else:
            verdict = "late" if self.has_changed_weights() else "refused"
        reason = f"{type(error).__name__}: {' '.join(str(error).split())}"
        if now - self.began < self.limit - 1:  # or else another rank was ended because it hung
            self.write(index, verdict=verdict, reason=reason, raised=now)
        harmless = verdict == "refused" and not (self.training and self.training.started)
        keys = [f"{index}/{rank}" for rank in range(self.rank.size)]
        self.store.set(keys[self.rank.rank], reason if harmless else "")
        try:
            self.store.wait(keys, GRACE)
        except RuntimeError:
            return False
        return all(self.store.get(key).decode() == reason for key in keys)

    def run(self, programs):
        if any(program.group == "tersum" for _, program in programs):
            self.groups["tersum"] = dist.new_group(backend="tersum")
            self.is_plain = False
        if any(program.accelerate for _, program in programs):
            micro_batches.gradient_state()  # the import is not part of a program's time
        for index, program in programs:
            try:
                verdict, reason = self.judge(index, program)
                is_taken = self.training and self.training.entry.is_taken
                self.training = None
                if program.compiled or program.compiled_model:
                    torch.compiler.reset()
                gc.collect()  # a crash in a destructor is this program's
                self.write(index, verdict=verdict, reason=reason, is_taken=is_taken)
            except Exception as error:
                if not self.fail(index, error):
                    os._exit(0)  # calls may be pending, so nothing can be shut down in order


def run_programs(rank, programs, folder, limit, products=None):
    """The function of a job on Gloo. programs: pairs of an index and a Program."""
    os.dup2(os.open(f"{folder}/{rank.rank}.log", os.O_WRONLY | os.O_CREAT), 2)
    for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE"):  # Tersum takes both or none
        os.environ.pop(name, None)
    warnings.simplefilter("ignore")
    torch.backends.mkldnn.enabled = False  # it takes long to prepare each new shape
    torch.backends.cudnn.enabled = False  # it would compute with TF32
    gc.freeze()
    Worker(rank, folder, limit, {**PRODUCTS, **(products or {})}).run(programs)
