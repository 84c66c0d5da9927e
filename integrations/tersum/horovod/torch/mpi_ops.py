"""Operations between ranks. All of them meet by name, so ranks may start them in any order.

Tensors are dense and contiguous. Each operation has a form that ends in _async: it returns a handle at once, for poll()
and synchronize(). Without that the result can be differentiated, but for the forms that work in place, which end in _."""

import ctypes

import torch

from tersum import _library
from tersum._sums import compressor_of_sums

from .. import _job
from .._basics import OPERATORS as _OPERATORS
from .._basics import (Adasum, Average, Max, Min, Product, Sum, at_start, gloo_enabled, init, mpi_enabled,
                       mpi_threads_supported, shutdown)
from .._basics import operator_of as _operator
from .._job import cross_rank, cross_size, is_homogeneous, is_initialized, local_rank, local_size, rank, size
from .._timeline import start_timeline, stop_timeline
from ..common.exceptions import HorovodInternalError
from ..common.process_sets import (ProcessSet, add_process_set, global_process_set, remove_process_set)
from ..common.util import ccl_built, cuda_built, ddl_built, gloo_built, mpi_built, nccl_built, rocm_built
from ._calls import Call, add_handle, first, forget_handles, guarded, poll, start, synchronize, without_rows
from .compression import Compression

at_start.append(forget_handles)


# ---- allreduce ----

def _empty_like(tensor):
    return torch.empty_like(tensor, requires_grad=False)


def _dense(gradients):
    return [gradient.contiguous() for gradient in gradients]


def start_allreduce(operation, tensors, outputs, name, op, scales, process_set, result=tuple, priority=0, compressor="none"):
    """Of calls that could run, the one with the lowest priority goes first. With compressor="", TERSUM_SUM_COMPRESSOR
    decides."""
    options = {"scales": scales, "priority": priority, "compressor": compressor}
    if op == Adasum:
        return start("adasum", operation, name, process_set, tensors, outputs, result, **options)
    if op not in _OPERATORS:
        raise ValueError(f"unknown op {op}")
    return start("all_reduce", operation, name, process_set, tensors, outputs, result, op=_OPERATORS[op], **options)


def allreduce_async(tensor, average=None, name=None, op=None, prescale_factor=1.0, postscale_factor=1.0,
                    process_set=global_process_set):
    """Combines the tensors of all ranks, by default to their average, into a new tensor."""
    return start_allreduce("allreduce", [tensor], [_empty_like(tensor)], name, _operator(op, average),
                            (prescale_factor, postscale_factor), process_set, first, compressor="")


def allreduce_async_(tensor, average=None, name=None, op=None, prescale_factor=1.0, postscale_factor=1.0,
                     process_set=global_process_set):
    """allreduce_async() in place. A call that fails may leave anything in a GPU tensor."""
    return start_allreduce("allreduce", [tensor], [tensor], name, _operator(op, average),
                            (prescale_factor, postscale_factor), process_set, first, compressor="")


def allreduce_(tensor, average=None, name=None, op=None, prescale_factor=1.0, postscale_factor=1.0,
               process_set=global_process_set):
    """allreduce() in place."""
    return synchronize(allreduce_async_(tensor, None, name, _operator(op, average), prescale_factor, postscale_factor,
                                        process_set))


def grouped_allreduce_async(tensors, average=None, name=None, op=None, prescale_factor=1.0, postscale_factor=1.0,
                            process_set=global_process_set):
    """allreduce_async() of several tensors, all or none: one handle."""
    return start_allreduce("grouped_allreduce", tensors, [_empty_like(tensor) for tensor in tensors], name,
                            _operator(op, average), (prescale_factor, postscale_factor), process_set, compressor="")


def grouped_allreduce_async_(tensors, average=None, name=None, op=None, prescale_factor=1.0, postscale_factor=1.0,
                             process_set=global_process_set):
    """grouped_allreduce_async() in place."""
    return start_allreduce("grouped_allreduce", tensors, tensors, name, _operator(op, average),
                            (prescale_factor, postscale_factor), process_set, compressor="")


def grouped_allreduce_(tensors, average=None, name=None, op=None, prescale_factor=1.0, postscale_factor=1.0,
                       process_set=global_process_set):
    """grouped_allreduce() in place."""
    return synchronize(grouped_allreduce_async_(tensors, None, name, _operator(op, average), prescale_factor,
                                                postscale_factor, process_set))


class _AllReduce(torch.autograd.Function):
    """Of one tensor or a group. The gradient is combined in the same way."""

    @staticmethod
    def forward(ctx, operation, name, op, scales, process_set, compressor, *tensors):
        ctx.arguments = operation, op, scales, process_set, compressor or compressor_of_sums()
        return synchronize(start_allreduce(operation, tensors, [_empty_like(tensor) for tensor in tensors], name, op,
                                            scales, process_set, compressor=compressor))

    @staticmethod
    def backward(ctx, *gradients):
        operation, *rest = ctx.arguments
        return (None,) * 6 + _AllReduce.apply(operation, None, *rest, *_dense(gradients))


def _exact_average(operation, gradients, process_set):
    """For the backward pass of an operation that is no sum, and so stays exact."""
    return _AllReduce.apply(operation, None, Average, (1.0, 1.0), process_set, "none", *_dense(gradients))


def _compressed(compression, tensors, function):
    """function(compressed tensors), decompressed."""
    pairs = [compression.compress(tensor) for tensor in tensors]
    results = function([tensor for tensor, _ in pairs])
    return [compression.decompress(result, context) for result, (_, context) in zip(results, pairs)]


def allreduce(tensor, average=None, name=None, compression=Compression.none, op=None, prescale_factor=1.0,
              postscale_factor=1.0, process_set=global_process_set):
    """The tensors of all ranks, combined, by default to their average."""
    op, scales = _operator(op, average), (prescale_factor, postscale_factor)
    return _compressed(compression, [tensor],
                       lambda tensors: _AllReduce.apply("allreduce", name, op, scales, process_set, "", *tensors))[0]


def grouped_allreduce(tensors, average=None, name=None, compression=Compression.none, op=None, prescale_factor=1.0,
                      postscale_factor=1.0, process_set=global_process_set):
    """allreduce() of several tensors, all or none."""
    op, scales = _operator(op, average), (prescale_factor, postscale_factor)
    return _compressed(compression, tensors,
                       lambda tensors: _AllReduce.apply("grouped_allreduce", name, op, scales, process_set, "", *tensors))


def sparse_allreduce_async(tensor, name, op, process_set=global_process_set):
    """Adds or averages sparse tensors. Returns a function that waits for the result and returns it."""
    if op not in (Average, Sum):
        raise ValueError("sparse tensors can be added or averaged")
    tensor = tensor.coalesce()  # repeated rows travel once
    indices = allgather_async(tensor._indices().t().contiguous(), name=f"{name}.indices", process_set=process_set)
    values = allgather_async(tensor._values(), name=f"{name}.values", process_set=process_set)

    def finish():
        all_values, all_indices = synchronize(values), synchronize(indices)
        if op == Average:
            all_values = all_values / process_set.size()
        return torch.sparse_coo_tensor(all_indices.t(), all_values, tensor.size()).coalesce()
    return finish


# ---- allgather ----

def _start_allgather(operation, tensors, name, process_set, result=tuple):
    return start("all_gather", operation, name, process_set, tensors, result=result)


def _only_tensor(results):
    return results[0][0]


def allgather_async(tensor, name=None, process_set=global_process_set):
    """Joins the tensors of all ranks along the first dimension, which may differ between them."""
    return _start_allgather("allgather", [tensor], name, process_set, _only_tensor)


def grouped_allgather_async(tensors, name=None, process_set=global_process_set):
    """allgather_async() of several tensors, all or none: one handle."""
    return _start_allgather("grouped_allgather", tensors, name, process_set, without_rows)


class _AllGather(torch.autograd.Function):
    """The gradient is averaged over the ranks; each gets that of its own rows."""

    @staticmethod
    def forward(ctx, operation, name, process_set, *tensors):
        results = synchronize(_start_allgather(operation, tensors, name, process_set))
        own = process_set.rank()
        ctx.process_set = process_set
        ctx.slices = [(sum(rows[:own]), rows[own]) for _, rows in results]
        return tuple(result for result, _ in results)

    @staticmethod
    def backward(ctx, *gradients):
        averages = _exact_average("grouped_allreduce", gradients, ctx.process_set)
        return (None,) * 3 + tuple(average.narrow(0, *part) for average, part in zip(averages, ctx.slices))


def allgather(tensor, name=None, process_set=global_process_set):
    """The tensors of all ranks, joined along the first dimension, which may differ between them."""
    return _AllGather.apply("allgather", name, process_set, tensor)[0]


def grouped_allgather(tensors, name=None, process_set=global_process_set):
    """allgather() of several tensors, all or none."""
    return list(_AllGather.apply("grouped_allgather", name, process_set, *tensors))


# ---- broadcast ----

def _start_broadcast(tensor, output, root_rank, name, process_set):
    ranks = _job.process_set(process_set).ranks
    if root_rank not in ranks:
        raise ValueError(f"broadcast from rank {root_rank}: the ranks are {ranks}")
    return start("broadcast", "broadcast", name, process_set, [tensor], [output], first, root=ranks.index(root_rank))


def broadcast_async(tensor, root_rank, name=None, process_set=global_process_set):
    """The tensor of rank `root_rank` (of the whole job, also in a process set), in a new one."""
    return _start_broadcast(tensor, _empty_like(tensor), root_rank, name, process_set)


def broadcast_async_(tensor, root_rank, name=None, process_set=global_process_set):
    """broadcast_async() in place."""
    return _start_broadcast(tensor, tensor, root_rank, name, process_set)


def broadcast_(tensor, root_rank, name=None, process_set=global_process_set):
    """broadcast() in place."""
    return synchronize(broadcast_async_(tensor, root_rank, name, process_set))


class _Broadcast(torch.autograd.Function):
    """The root gets the average gradient."""

    @staticmethod
    def forward(ctx, tensor, root_rank, name, process_set):
        ctx.arguments = root_rank, process_set
        return synchronize(broadcast_async(tensor, root_rank, name, process_set))

    @staticmethod
    def backward(ctx, gradient):
        root_rank, process_set = ctx.arguments
        (average,) = _exact_average("allreduce", [gradient], process_set)
        return average if rank() == root_rank else torch.zeros_like(average), None, None, None


def broadcast(tensor, root_rank, name=None, process_set=global_process_set):
    """The tensor of rank `root_rank` (of the whole job, also in a process set)."""
    return _Broadcast.apply(tensor, root_rank, name, process_set)


# ---- alltoall ----

def alltoall_async(tensor, splits=None, name=None, process_set=global_process_set):
    """Sends splits[r] rows to rank r, by default the same number to all. The result is a pair: the rows that have come,
    and how many from each rank."""
    device = splits.device if isinstance(splits, torch.Tensor) else "cpu"
    if splits is not None:
        given = torch.as_tensor(splits, device="cpu") if len(splits) else torch.tensor([], dtype=torch.int32)
        if not isinstance(splits, torch.Tensor):
            given = given.int()
        if given.dtype != torch.int32 or given.dim() != 1 or (given < 0).any():
            raise ValueError("alltoall: splits is a list or a tensor of 32-bit integers, one for each rank")
        if len(given) != process_set.size():
            raise ValueError(f"alltoall: splits has {len(given)} entries for {process_set.size()} ranks")
        splits = given.tolist()

    def with_tensor_of_rows(results):
        (result, rows), = results
        return result, torch.tensor(rows, dtype=torch.int32, device=device)
    return start("all_to_all", "alltoall", name, process_set, [tensor], result=with_tensor_of_rows, splits=splits)


class _AllToAll(torch.autograd.Function):
    """Gradients go back to where the rows came from."""

    @staticmethod
    def forward(ctx, tensor, splits, name, process_set):
        result, received = synchronize(alltoall_async(tensor, splits, name, process_set))
        ctx.arguments = received, process_set
        ctx.mark_non_differentiable(received)
        return result, received

    @staticmethod
    def backward(ctx, gradient, _):
        received, process_set = ctx.arguments
        return alltoall(*_dense([gradient]), received, process_set=process_set)[0], None, None, None


def alltoall(tensor, splits=None, name=None, process_set=global_process_set):
    """Sends splits[r] rows to rank r. Returns the rows that have come, and how many from each rank; without splits all get
    the same number, and only the rows are returned."""
    result, received = _AllToAll.apply(tensor, splits, name, process_set)
    return result if splits is None else (result, received)


# ---- reducescatter ----

def _start_reducescatter(operation, tensors, name, op, scales, process_set, result=without_rows):
    if op not in (Average, Sum):
        raise HorovodInternalError("reducescatter knows Average and Sum")
    return start("reduce_scatter", operation, name, process_set, tensors, result=result, op=_OPERATORS[op], scales=scales,
                 compressor="")


def reducescatter_async(tensor, name=None, op=Average, process_set=global_process_set, prescale_factor=1.0,
                        postscale_factor=1.0):
    """Combines the tensors of all ranks and gives each rank its share of the rows."""
    return _start_reducescatter("reducescatter", [tensor], name, op, (prescale_factor, postscale_factor), process_set,
                                _only_tensor)


def grouped_reducescatter_async(tensors, name=None, op=Average, process_set=global_process_set, prescale_factor=1.0,
                                postscale_factor=1.0):
    """reducescatter_async() of several tensors, all or none: one handle."""
    return _start_reducescatter("grouped_reducescatter", tensors, name, op, (prescale_factor, postscale_factor),
                                process_set)


class _ReduceScatter(torch.autograd.Function):
    """Each rank's gradient goes to all."""

    @staticmethod
    def forward(ctx, operation, name, op, scales, process_set, *tensors):
        ctx.process_set = process_set
        ctx.factor = scales[0] * scales[1] * (process_set.size() if op == Sum else 1)
        return synchronize(_start_reducescatter(operation, tensors, name, op, scales, process_set))

    @staticmethod
    def backward(ctx, *gradients):
        gathered = grouped_allgather([gradient * ctx.factor for gradient in _dense(gradients)],
                                     process_set=ctx.process_set)
        return (None,) * 5 + tuple(gathered)


def reducescatter(tensor, name=None, compression=Compression.none, op=Average, process_set=global_process_set,
                  prescale_factor=1.0, postscale_factor=1.0):
    """This rank's share of the rows of all ranks' tensors, combined."""
    scales = prescale_factor, postscale_factor
    return _compressed(compression, [tensor],
                       lambda tensors: _ReduceScatter.apply("reducescatter", name, op, scales, process_set, *tensors))[0]


def grouped_reducescatter(tensors, name=None, compression=Compression.none, op=Average, process_set=global_process_set,
                          prescale_factor=1.0, postscale_factor=1.0):
    """reducescatter() of several tensors, all or none."""
    scales = prescale_factor, postscale_factor
    return _compressed(compression, tensors, lambda tensors: _ReduceScatter.apply(
        "grouped_reducescatter", name, op, scales, process_set, *tensors))


# ---- join and barrier ----

def join(device=-1):
    """This rank has no more data. Blocks until that holds for all ranks, and returns the one that was last.

    Until then allreduce of the others goes on; this rank counts as zeros. Their other operations fail, unless
    HOROVOD_JOIN_EVERYTHING=1 is set: then they go on without this rank."""
    job = _job.process_set(global_process_set)
    work = guarded(job.join)
    handle = add_handle(Call(job, work, lambda: _library.get("named_last_joined", work._handle, ctypes.c_int)))
    return synchronize(handle)


def barrier(process_set=global_process_set):
    """Blocks until all ranks are here."""
    members = _job.process_set(process_set)
    work = guarded(members.start, "barrier", "barrier.noname")
    synchronize(add_handle(Call(members, work, lambda: None)))
