"""The backend "simnccl": a second library on the simulated GPU, in the place of NCCL.

Each call is one kernel in the group's own stream, which runs until all ranks have launched theirs.
`wait()` holds the current stream. It has the collectives of DDP, FSDP and ZeRO, on one machine.
"""

import os
import tempfile

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Backend

SLOT_BYTES = 1 << 18
OPERATORS = {"SUM": "sum", "AVG": "average", "MIN": "min", "MAX": "max"}
BOARDS = []  # kernels may outlive their group


class Work(dist.Work):
    def __init__(self, stream, results, blocks=False):
        super().__init__()
        self._device, self._blocks, self._end = stream.device, blocks, stream.record_event()
        self._future = torch.futures.Future(devices=[stream.device])
        with stream:
            self._future.set_result(results)

    def wait(self, timeout=None):
        torch.accelerator.current_stream(self._device).wait_event(self._end)
        if self._blocks:
            self._end.synchronize()
        return True

    def is_completed(self):
        return self._end.query()

    def get_future(self):
        return self._future


def _board(store, rank, size):
    """The file in which the kernels meet. It has no name any more when this returns."""
    if rank == 0:
        descriptor, path = tempfile.mkstemp(prefix="simnccl-")
        os.ftruncate(descriptor, size * SLOT_BYTES)
        os.close(descriptor)
        store.set("path", path)
    path = store.get("path").decode()
    board = torch.from_file(path, shared=True, size=size * SLOT_BYTES, dtype=torch.uint8)
    if store.add("mapped", 1) == size:
        os.unlink(path)
    BOARDS.append(board)
    return board


class SimNccl(Backend):
    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._board, self._stream = _board(store, rank, size), None
        self._options = Backend.Options("simnccl", timeout)
        self._milliseconds = int(1000 * timeout.total_seconds())

    @property
    def options(self):
        return self._options

    def getBackendName(self):
        return "simnccl"

    def _launch(self, source, targets, how, first=0, blocks=False):
        """`targets` get, one after the other, the result's elements from `first` on."""
        self._stream = self._stream or torch.Stream(source.device)
        self._stream.wait_stream(torch.accelerator.current_stream(source.device))
        for tensor in (source, *targets):
            tensor.record_stream(self._stream)
        with self._stream, torch.no_grad():
            is_direct = len(targets) == 1 and targets[0].is_contiguous()
            sizes = [target.numel() for target in targets]
            result = targets[0] if is_direct else source.new_empty(sum(sizes))
            place = (self._board, self.rank(), self.size(), self._milliseconds)
            torch.ops.simgpu.collective(*place, source.contiguous(), result, how, first)
            if not is_direct:
                for target, part in zip(targets, result.split(sizes)):
                    target.copy_(part.view(target.shape))
        return Work(self._stream, targets, blocks)

    def allreduce(self, tensors, options):
        return self._launch(tensors[0], tensors, OPERATORS[options.reduceOp.op.name])

    def reduce(self, tensors, options):
        targets = tensors if options.rootRank == self.rank() else [tensors[0].new_empty(0)]
        return self._launch(tensors[0], targets, OPERATORS[options.reduceOp.op.name])

    def broadcast(self, tensors, options):
        return self._launch(tensors[0], tensors, "gather", options.rootRank * tensors[0].numel())

    def allgather(self, outputs, inputs, options):
        return self._launch(inputs[0], outputs[0], "gather")

    def all_gather_single(self, output, own, options):
        return self._launch(own, [output], "gather")

    def all_gather_single_coalesced(self, outputs, inputs, options):
        return [self._launch(own, [to], "gather") for to, own in zip(outputs, inputs)][-1]

    def reduce_scatter_single(self, output, whole, options):
        how = OPERATORS[options.reduceOp.op.name]
        return self._launch(whole, [output], how, self.rank() * output.numel())

    def barrier(self, options):
        word = torch.zeros(1, device="simgpu")
        return self._launch(word, [word], "sum", blocks=True)


def register():
    """The entry point of torch.distributed.backends."""
    dist.Backend.register_backend("simnccl", SimNccl, devices=["simgpu"])
