"""The helpers for tensors, gradients and streams that the front ends share."""

import contextlib
from types import SimpleNamespace

import pytest
import torch
from tersum import _devices, _tensors
from torch import nn

CPU, GPU = torch.device("cpu"), torch.device("cuda", 1)


def test_complex_values_travel_as_pairs_and_come_back():
    target = nn.Parameter(torch.tensor([1 + 2j]))
    assert _tensors.as_real(target.conj()).tolist() == [[1, -2]]
    _tensors.store(target, torch.tensor([[3.0, 4.0]]))
    version = target._version
    _tensors.store(target, _tensors.as_real(target))
    assert target.tolist() == [3 + 4j] and target._version == version


def test_only_dense_tensors_of_known_dtypes_become_arrays():
    matrix = torch.zeros(3, 2)[1:]
    array = _tensors.array_of(matrix)
    assert (array.pointer, array.count, array.shape) == (matrix.data_ptr(), 4, (2, 2))
    assert array.owner is matrix and not array.on_device
    for tensor, words in (
        (matrix.t(), "dense, contiguous"),
        (matrix.to_sparse(), "dense, contiguous"),
        (matrix.cfloat(), "complex64 cannot be exchanged"),
    ):
        with pytest.raises(ValueError, match=words):
            _tensors.array_of(tensor)


def test_a_gradient_has_the_dtype_that_its_parameter_asks_for():
    parameter = nn.Parameter(torch.ones(2).bfloat16())
    assert _tensors.zero_gradient(parameter).dtype == torch.bfloat16
    parameter.grad_dtype = torch.float32
    torch.testing.assert_close(_tensors.zero_gradient(parameter), torch.zeros(2))
    dtypes = torch.float16, torch.complex64, torch.int8
    assert [_tensors.can_be_trained(torch.ones(1, dtype=one)) for one in dtypes] == [1, 1, 0]


def test_only_a_gradient_whose_elements_share_memory_is_copied_for_writing():
    for gradient in torch.ones(2, 3).t(), torch.ones(2, 3).to_sparse():
        assert _tensors.writable(gradient) is gradient
    assert _tensors.writable(torch.ones(3).expand(2, 3)).stride() == (3, 1)


@pytest.mark.parametrize("dimensions", [1, 2])
def test_a_sparse_gradient_has_the_entries_with_any_nonzero_element(dimensions):
    dense = torch.tensor([[0, -1.0], [0, 0], [2, 3]])
    found = _tensors.sparse_of(dense, _tensors.nonzero_entries(dense, dimensions))
    assert found.indices().tolist() == dense.to_sparse(dimensions).indices().tolist()
    assert torch.equal(found.to_dense(), dense)


def test_a_hook_on_a_frozen_parameter_runs_once_that_is_unfrozen():
    parameter, seen = nn.Parameter(torch.ones(1), False), []
    _tensors.GradientHook(parameter, lambda one: seen.append(one.grad.item()))
    assert not parameter.requires_grad
    for _ in range(2):
        (3 * parameter.requires_grad_()).sum().backward()
    assert seen == [3, 6]


def test_a_gradient_hook_follows_later_hooks_and_outlives_a_change_of_dtype():
    layer, seen = nn.Linear(1, 1, bias=False), []
    hook = _tensors.GradientHook(layer.weight, lambda one: seen.append(one.grad.item()))
    layer.double()

    def clamp(parameter):
        parameter.grad.clamp_(max=2)

    layer.weight.register_post_accumulate_grad_hook(clamp)
    (3 * layer.weight).sum().backward()
    hook.remove()
    layer.weight.sum().backward()
    assert seen == [2]


def test_a_gradient_hook_follows_the_hooks_of_the_accumulator_even_after_an_error_in_them():
    parameter, seen, errors = nn.Parameter(torch.ones(1)), [], []
    _tensors.GradientHook(parameter, lambda one: seen.append(one.grad.item()))
    node = torch.autograd.graph.get_gradient_edge(parameter).node

    def backward():
        parameter.grad = None
        (3 * parameter).sum().backward()

    def clamp(*_):
        if errors:
            raise errors.pop()
        parameter.grad.clamp_(max=2)

    backward()
    handle = node.register_hook(clamp)
    backward()
    errors.append(ZeroDivisionError())
    with pytest.raises(ZeroDivisionError):
        backward()
    backward()
    handle.remove()
    backward()
    assert seen == [3, 2, 2, 3]


def test_a_guard_sees_keywords_and_leaves_subclasses_and_earlier_guards_alone():
    gradient, subclass, calls = torch.ones(1), nn.Parameter(torch.ones(1)), []
    _tensors.guard(gradient, lambda: (_tensors.release(gradient), gradient.fill_(5)))
    for one in gradient, subclass:
        _tensors.guard(one, lambda: calls.append("late"))
    assert torch.add(subclass, other=gradient) == 6 and not calls
    assert type(gradient) is torch.Tensor and not vars(gradient)


def test_a_kept_gradient_shows_the_values_of_the_one_that_replaced_it():
    parameter, (old, new) = nn.Parameter(torch.ones(1)), (torch.ones(1), torch.full((1,), 4.0))
    for gradient in old, old, new:
        _tensors.replace_gradient(parameter, gradient)
        assert type(gradient) is torch.Tensor
    old.mul_(2)
    assert parameter.grad is new and (old.item(), new.item()) == (8, 8)


def test_placeholders_go_unless_they_are_kept_or_a_real_gradient_has_come():
    stand_ins = _tensors.StandIns()
    parameters = unused, kept, replaced, reached = [nn.Parameter(torch.ones(1)) for _ in range(4)]
    unused.requires_grad_(False)
    zeros = [stand_ins.place(one) for one in (*parameters, reached)]
    _tensors.guard(zeros[0], lambda: pytest.fail("a removed placeholder has kept its guard"))
    stand_ins.keep(kept)
    replaced.grad = torch.full((1,), 2.0)
    (3 * reached).sum().backward()
    assert [stand_ins.holds(one) for one in parameters] == [True, False, False, False]
    stand_ins.remove_all()
    assert unused.grad is None and not unused.requires_grad and kept.grad is zeros[1]
    assert (replaced.grad, reached.grad, sum(zeros)) == (2, 3, 0)
    assert not any(one._backward_hooks for one in parameters)


def test_only_cpus_and_gpus_are_taken():
    assert [_devices.is_gpu(one) for one in (CPU, GPU, torch.device("xpu"))] == [0, 1, 0]
    with pytest.raises(ValueError, match='on the device "meta"'):
        _devices.check_device(torch.empty(1, device="meta"))


class Stream:
    """Stands in for a stream of PyTorch, and writes down what it waits for."""

    def __init__(self, name, gpu):
        self.name, self.gpu, self.device = name, gpu, GPU

    def wait_stream(self, other):
        self.gpu.waits.append(f"{self.name} after {other.name}")


@pytest.fixture
def gpu(monkeypatch):
    """Gives PyTorch a GPU with the streams a, b and c, of which a is current."""
    gpu = SimpleNamespace(waits=[])
    gpu.a, gpu.b, gpu.c = (Stream(name, gpu) for name in "abc")
    gpu.current = gpu.a

    @contextlib.contextmanager
    def stream(inner):
        outer, gpu.current = gpu.current, inner
        try:
            yield
        finally:
            gpu.current = outer

    monkeypatch.setattr(torch.cuda, "stream", stream)
    for module in torch.accelerator, torch.cuda:
        monkeypatch.setattr(module, "current_stream", lambda device: gpu.current)
    return gpu


def test_work_on_another_stream_is_ordered_at_both_ends_also_after_an_error(gpu):
    with _devices.on_stream(None), _devices.on_stream(gpu.a):
        assert not gpu.waits
    with pytest.raises(KeyError), _devices.on_stream(gpu.b):
        assert gpu.current is gpu.b and gpu.waits == ["b after a"]
        raise KeyError
    assert gpu.waits == ["b after a", "a after b"]


def test_each_join_waits_for_the_noted_streams_and_for_the_last_join(gpu):
    streams = _devices.Streams()
    for device in CPU, GPU:
        streams.add_current(device)
    for stream in gpu.a, gpu.b, gpu.c:
        gpu.current = stream
        streams.join()
    assert gpu.waits == ["b after a", "c after b"]


def test_tensors_on_a_gpu_are_kept_for_the_current_stream(gpu):
    kept = []
    on_gpu = SimpleNamespace(is_cpu=False, device=GPU, record_stream=kept.append)
    _devices.keep_for_current_stream([torch.ones(1), on_gpu])
    assert kept == [gpu.a]


def during_a_capture(_):
    calls = []
    torch.cuda.CUDAGraph.capture_end = lambda graph: calls.append("end")
    torch.cuda.is_initialized = lambda: True
    torch.cuda.is_current_stream_capturing = lambda: bool(calls)
    _devices.after_capture(lambda: calls.append("at once"))
    _devices.after_capture(lambda: calls.append("later"))
    for _ in range(2):
        torch.cuda.CUDAGraph.capture_end(None)
    assert calls == ["at once", "end", "later", "end"]
    if hasattr(torch.accelerator, "Graph"):
        torch.accelerator.Graph.capture_end = lambda graph: calls.append("its end")
        _devices.after_capture(lambda: calls.append("later"))
        torch.accelerator.Graph.capture_end(None)
        assert calls[4:] == ["its end", "later"]


@pytest.mark.long
def test_an_action_waits_for_the_end_of_a_capture_and_runs_once(job):
    job(during_a_capture, ranks=1, backend=None)
