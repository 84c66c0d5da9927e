"""The small parts of the weights' all-gathers: specs, budgets, packed codes, hashes and owners."""

import math
import weakref
from types import SimpleNamespace

import pytest
import torch
from tersum.torch._budget import USUAL, Budget, budget_of, budgets
from tersum.torch._frameworks.fsdp2.packed import is_packed, look_like_codes
from tersum.torch._frameworks.fsdp2.units import ShardedParameter
from tersum.torch._takeover import Takeover
from tersum.torch._weights import VARIABLE, delta_spec_of, spec_of, untrained
from tersum.torch._weights.delta import place_of
from torch import nn

CPU, GPU = torch.device("cpu"), torch.device("cuda", 1)


@pytest.mark.parametrize(
    ("given", "variable", "spec", "lossless"),
    [
        (None, " delta ", "delta", "delta"),
        ("none", "delta", "", ""),
        ("qint:bits=8", "delta", "qint:bits=8", ""),
        ("delta:share=pinned", "qint", "delta", "delta"),
        ("", "delta: share = gpu", "delta:share=gpu", "delta:share=gpu"),
    ],
)
def test_the_option_wins_over_the_variable(monkeypatch, given, variable, spec, lossless):
    monkeypatch.setenv(VARIABLE, variable)
    assert (spec_of(given), delta_spec_of(given)) == (spec, lossless)


@pytest.mark.parametrize("spec", ["deltas", "quint"])
def test_a_wrong_spec_is_refused_with_its_source(monkeypatch, spec):
    monkeypatch.setenv(VARIABLE, spec)
    for given, source in (spec, "weights"), ("", VARIABLE):
        with pytest.raises(ValueError, match=f'^{source}="{spec}"'):
            delta_spec_of(given)


def test_a_share_is_pinned_unless_the_spec_asks_for_the_gpu():
    places = [place_of(device, on_gpu) for device in (CPU, GPU) for on_gpu in (False, True)]
    assert places == ["host", "host", "pinned", "device"]


def test_a_budget_belongs_to_one_model_and_only_a_gpu_has_a_window():
    small, other = nn.Identity(), nn.Identity()
    budgets[small] = Budget(1, 2, 3, 4)
    assert budget_of(small, CPU) == budget_of(small, GPU) == (1, 2, 3, 4, 1)
    assert budget_of(other, GPU) == (256 << 20, 200 << 20, 0, 0, 1)
    assert budget_of(other, CPU) == (math.inf, *USUAL[1:])


def test_the_scratch_is_an_eighth_of_the_early_weights_in_whole_words_within_bounds():
    found = [Budget(ahead=size).scratch for size in (0, 800_056, math.inf)]
    assert found == [64 << 10, 100_000, 16 << 20]


def test_one_odd_value_makes_a_tensor_look_like_codes():
    odd = [torch.tensor([0.5, one, 0]) for one in (math.nan, math.inf, 65504, -1e9)]
    odd += [torch.zeros(2, dtype=one) for one in (torch.int16, torch.uint8, torch.float8_e5m2)]
    plain = [torch.tensor([65503.0, -65503]), torch.ones(3).bfloat16(), torch.empty(0)]
    assert look_like_codes([*odd, *plain]).tolist() == [1] * len(odd) + [0] * len(plain)


def has_packed_weight(*modules, packs_itself=False):
    return is_packed(ShardedParameter([(one, "weight") for one in modules], None, packs_itself))


@pytest.mark.parametrize(
    "mark", ["quant_state", "quant_storage", "W_q", "qweight", "weight_packed", "weight_scale"]
)
def test_a_parameter_is_packed_if_any_of_its_layers_has_a_known_attribute(mark):
    plain, marked = nn.Linear(1, 1), nn.Linear(1, 1)
    setattr(marked, mark, None)
    assert has_packed_weight(plain, marked) and not has_packed_weight(plain)
    assert has_packed_weight(plain, packs_itself=True)


@pytest.mark.parametrize("kind", [nn.Buffer, lambda values: nn.Parameter(values, False)])
def test_codes_beside_a_parameter_make_it_packed_but_masks_and_counts_do_not(kind):
    codes = torch.int32, torch.int8, torch.float8_e4m3fn
    for dtype in *codes, torch.bool, torch.int64, torch.float16:
        layer = nn.Linear(1, 1)
        layer.beside = kind(torch.zeros(2, dtype=dtype))
        assert has_packed_weight(layer) == (dtype in codes), dtype
        assert not has_packed_weight(nn.Sequential(layer))


def test_a_takeover_restores_the_first_values_after_its_callbacks_and_keeps_nothing_alive():
    takeover, target, dying, seen = Takeover(None), nn.Identity(), nn.Identity(), []
    target.own, target.unset = "first", None
    before = dict(vars(target))
    takeover.replace(dying, forward=None)
    takeover.replace(target, own="second", unset=1, forward=2)
    takeover.replace(target, own="third")
    takeover.at_close.callback(lambda: seen.append((target.own, target.unset, target.forward)))
    dying = weakref.ref(dying)
    assert dying() is None
    for _ in range(2):
        takeover.close()
        assert vars(target) == before and seen == [("third", 1, 2)]


def test_a_release_closes_the_gatherers_inside_one_model_and_keeps_their_last_counters():
    def gatherer_for(model):
        counted = {"sent_bytes": 1}
        source = SimpleNamespace(counters=None, statistics=counted.copy)
        source.close = lambda: counted.update(sent_bytes=2)
        return untrained.Gatherer(model, source, "delta")

    first, second, other = (nn.Identity() for _ in range(3))
    gatherers = [gatherer_for(one) for one in (first, second, other)]
    untrained.release("no module")
    untrained.release(nn.Sequential(first, nn.Sequential(second)))
    assert [one.statistics()["sent_bytes"] for one in gatherers] == [2, 2, 1]
    assert [*map(untrained.gatherer_of, (first, second, other))] == [None, None, gatherers[2]]
    untrained.release(other)
