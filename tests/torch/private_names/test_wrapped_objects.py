"""Tersum finds models and optimizers inside wrappers, and its own functions for the compiler."""

import sys
from types import ModuleType, SimpleNamespace

import pytest
import torch
from tersum.torch import _compiler, _frameworks, _wrappers
from torch import nn
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel


class Engine(nn.Module):
    """Stands in for DeepSpeed's engine."""


class Sharded(FSDPModule, nn.Module):
    def reshard(self):
        self.is_resharded = True


def module_of(kind, **children):
    """Returns a module of this class without running its constructor, which needs a job."""
    module = object.__new__(kind)
    nn.Module.__init__(module)
    module._modules.update(children)
    module.training_state = None  # FSDP1 reads it to list its parameters.
    return module


@pytest.fixture(params=[DistributedDataParallel, FullyShardedDataParallel, Sharded, Engine])
def wrap(request, monkeypatch):
    deepspeed = SimpleNamespace(DeepSpeedEngine=Engine)
    monkeypatch.setitem(sys.modules, "deepspeed.runtime.engine", deepspeed)
    return lambda inner: module_of(request.param, inner=inner)


def test_all_outermost_wrappers_are_found_also_if_their_names_share_a_prefix(wrap):
    net, net2, deep = wrap(wrap(nn.Identity())), wrap(nn.Identity()), wrap(nn.Identity())
    model = module_of(nn.Module, net=net, net2=net2, more=nn.Sequential(nn.Identity(), deep))
    assert _frameworks.wrapped_in(model) == {"net": net, "net2": net2, "more.1": deep}
    assert _frameworks.wrapped_in(net) == {"": net}
    assert _frameworks.wrapped_in("no module") == {}


def test_a_model_is_unwrapped_only_to_a_wrapper_of_all_its_parameters(wrap):
    inner = wrap(wrap(nn.Linear(1, 1)))
    assert _frameworks.unwrap_model(nn.Sequential(wrap(nn.Identity()), inner)) is inner
    for model in inner, nn.Sequential(inner, nn.Linear(1, 1)), "no module":
        assert _frameworks.unwrap_model(model) is model


def test_nested_modules_are_resharded_too():
    inner = module_of(Sharded)
    outer = module_of(Sharded, inner=nn.Sequential(inner))
    _frameworks.reshard(outer)
    assert outer.is_resharded and inner.is_resharded


def test_one_split_parameter_is_tensor_parallelism():
    model = nn.Linear(1, 1)
    _frameworks.refuse_tensor_parallelism_alone(model)
    with pytest.raises(ValueError, match="^Linear uses tensor parallelism alone"):
        _frameworks.refuse_tensor_parallelism_alone(model, is_known=True)
    model.bias.full_tensor = None
    with pytest.raises(ValueError, match="tensor parallelism alone"):
        _frameworks.refuse_tensor_parallelism_alone(model)


def optimizer_of(*groups, kind=torch.optim.SGD, **attributes):
    """Returns an optimizer without running its constructor, as many wrappers are made."""
    optimizer = kind.__new__(kind)
    vars(optimizer).update(attributes, param_groups=[{"params": one} for one in groups])
    return optimizer


def test_an_optimizer_is_unwrapped_to_the_only_one_with_all_its_parameters():
    a, b = torch.ones(1), torch.ones(1)
    inner, part = optimizer_of([a], [b]), optimizer_of([a])
    middle = optimizer_of([b, a], inner=inner, again=inner, part=part)
    outer = optimizer_of([a, b], kind=SimpleNamespace, inner=middle)
    assert _wrappers.unwrap_optimizer(outer) is inner
    circle = optimizer_of([a])
    circle.inner = circle
    for one in circle, optimizer_of([a, b], part=part), optimizer_of([a, b], x=inner, y=middle):
        assert _wrappers.unwrap_optimizer(one) is one
    for wrong in None, optimizer_of([a, b], kind=SimpleNamespace, part=part):
        with pytest.raises(ValueError, match="is not a torch.optim.Optimizer"):
            _wrappers.unwrap_optimizer(wrong)


SOURCE = """
from contextlib import contextmanager
def outer():
    def nested(): pass
@contextmanager
def decorated(): yield
class Class:
    def method(self): pass
    @staticmethod
    def static(): pass
    @classmethod
    def of_class(cls): pass
    value = property(lambda self: 0)
    @value.setter
    def value(self, value): pass
Class.itself = Class
"""


@pytest.mark.long
def test_every_kind_of_function_is_hidden_from_the_compiler_but_no_optimizer(monkeypatch):
    names, hidden = ["tersum.sample", "tersum.torch._optim.sample", "tersum_sample"], []
    for name in names:
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
        exec(compile(SOURCE, name, "exec"), vars(sys.modules[name]))
    sys.modules[names[0]].imported = sys.modules[names[2]].outer
    frames = torch._C._dynamo.eval_frame
    monkeypatch.setattr(frames, "set_code_exec_strategy", lambda code, _: hidden.append(code))
    _compiler.hide_package()
    found = [{one.co_name for one in hidden if one.co_filename == name} for name in names]
    functions = "outer nested decorated method static of_class <lambda> value"
    assert found == [set(functions.split()), set(), set()]
