"""The options and limits of MuonAdamW and DeMo."""

import math

import pytest
import tersum.torch as tt
import torch
from demo_support import _newton_schulz
from sync_support import mlp, train
from tersum.torch._optim import agreement, demo, muon
from torch import nn


def test_muon_gets_no_embedding_or_head_by_any_usual_name():
    model = nn.Module()
    for name in "embedder", "tok_emb", "pos", "positions", "wte", "wpe_0", "member", "compose":
        model.register_parameter(name, nn.Parameter(torch.zeros(2, 2)))
    for name, shape in {"row": (1, 4), "column": (4, 1), "kernel": (2, 2, 2)}.items():
        model.register_parameter(name, nn.Parameter(torch.zeros(shape)))
    model.phases = nn.Parameter(torch.zeros(2, 2, dtype=torch.complex64))
    model.bag = nn.EmbeddingBag(2, 2)
    names = "lm_head", "classifier", "score", "unembed", "scores", "first", "tied", "last"
    model.embed = nn.ModuleDict({name: nn.Linear(2, 2, bias=False) for name in names})
    model.embed.tied.weight = model.embed.first.weight
    hidden = ["member", "compose", "embed.scores.weight"]
    assert list(tt.split_for_muon(model)[0]) == [*hidden, "embed.first.weight"]
    assert list(tt.split_for_muon(model, adamw="*.tied.*")[0]) == hidden


@pytest.mark.long
def test_orthogonalizing_applies_five_steps_to_the_singular_values():
    for shape in (3, 7), (7, 3):
        matrix = torch.randn(shape, generator=torch.Generator().manual_seed(0))
        expected = _newton_schulz(matrix.double()).float()
        torch.testing.assert_close(muon.orthogonalized(1e-6 * matrix), expected, atol=1e-4, rtol=0)
        assert not muon.orthogonalized(torch.zeros(shape)).any()


@pytest.mark.long
def test_muon_and_adamw_follow_each_hyperparameter():
    model = nn.Sequential(nn.Linear(3, 7, bias=False), nn.Linear(7, 2, bias=False))
    shared = {"lr": 0.1, "weight_decay": 0.5, "betas": (0.5, 0.75), "eps": 0.25}
    optimizer = tt.MuonAdamW(model, momentum=0.6, **shared)
    hidden, head = (one.detach().clone() for one in model.parameters())
    adamw, mean = torch.optim.AdamW([head], **shared), torch.zeros(7, 3)
    generator = torch.Generator().manual_seed(0)
    for _ in range(3):
        gradient, head.grad = (torch.randn(p.shape, generator=generator) for p in (hidden, head))
        model[0].weight.grad, model[1].weight.grad = gradient.clone(), head.grad.clone()
        assert optimizer.step(torch.is_grad_enabled) is True
        adamw.step()
        mean = 0.6 * mean + 0.4 * gradient
        update = _newton_schulz((0.4 * gradient + 0.6 * mean).double()).float()
        hidden = 0.95 * hidden - 0.1 * 0.2 * math.sqrt(7) * update
    model.zero_grad()
    optimizer.step()
    torch.testing.assert_close([p.data for p in model.parameters()], [hidden, head])


@pytest.mark.long
def test_muon_refuses_what_it_cannot_update_and_stays_usable():
    for name, value in [
        *[("weight_decay", -1), ("eps", math.inf), ("momentum", 1), ("momentum", -0.1)],
        *[("betas", (0.9,)), ("betas", (0.9, 1))],
    ]:
        with pytest.raises(ValueError, match=f"{name} is"):
            tt.MuonAdamW(mlp(), **{name: value})
    table = nn.Embedding(3, 2, sparse=True)
    optimizer = tt.MuonAdamW(table, 0, momentum=0, eps=0)
    with pytest.raises(ValueError, match="real matrices"):
        optimizer.add_param_group({"params": [torch.ones(1, 3)], "muon": True})
    optimizer.add_param_group({"params": [torch.ones(3, 3)]})
    assert [group["muon"] for group in optimizer.param_groups] == [False, False]
    table(torch.tensor([1])).sum().backward()
    with pytest.raises(RuntimeError, match="needs dense gradients"):
        optimizer.step()


@pytest.mark.parametrize(
    ("name", "allowed", "refused"),
    [
        ("lr", [0, 9], [-0.1, math.inf, math.nan]),
        ("weight_decay", [0, 9], [-0.1, math.inf]),
        ("beta", [0, 1], [-0.1, 1.1]),
        ("alpha", [0, 1], [-0.1, 1.1]),
        ("k", [1, 4096], [0, 4097]),
        ("average", ["all"], ["sign"]),
    ],
)
def test_demo_takes_hyperparameters_up_to_their_limits(name, allowed, refused):
    group = dict.fromkeys(["lr", "weight_decay", "beta", "alpha", "k"], 1)
    group.update(update="sign", average="senders")
    for value in allowed:
        demo._check({**group, name: value})
    for value in refused:
        with pytest.raises(ValueError, match=f"^{name} is"):
            demo._check({**group, name: value})


def test_demo_orthogonalizes_by_the_dimensions_above_size_1():
    group = {"lr": 0.5, "weight_decay": 0, "update": "orthogonal"}
    direction = torch.randn(3, 4, generator=torch.Generator().manual_seed(0))
    matrix = 0.2 * math.sqrt(4) * _newton_schulz(direction.double()).float()
    for shape, expected in ((1, 3, 2, 2), matrix), ((1, 12, 1), direction.sign()):
        parameter = torch.zeros(shape)
        demo._update(parameter, group, direction.clone().view(shape))
        torch.testing.assert_close(parameter, -0.5 * expected.reshape(shape))


@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ({"settings": []}, "updates a with lr=1, but rank 2 updates nothing more"),
        ({"has_plan": False}, "only one of ranks 0 and 2 has loaded"),
    ],
)
def test_a_disagreement_names_the_rank_that_differs(changed, words):
    first = {"has_plan": True, "settings": [["a", "lr=1"]]}
    assert words in agreement._difference([first, first, {**first, **changed}])


def demo_in_programs(rank):
    model, outside = mlp(), nn.Parameter(torch.full((2,), 5.0 + rank.rank))
    model[0].requires_grad_(False)
    model.register_buffer("shift", torch.tensor(3 + rank.rank))
    optimizer = tt.DeMo(model, 0.5, params=[*model.parameters(), outside])
    assert outside.tolist() == [5, 5] and model.shift == 3
    with pytest.raises(ValueError, match="k is 0"):
        optimizer.add_param_group({"params": [torch.ones(1)], "k": 0})
    with torch.no_grad():
        assert optimizer.step(torch.is_grad_enabled) is True
    train(model, optimizer, rank.rank, range(2))
    model[2].bias.grad[0] = math.nan if rank.rank else 0
    with pytest.warns(RuntimeWarning, match="skips a step"):
        optimizer.step()
    assert [optimizer.statistics()[name] for name in ("steps", "skipped_steps")] == [3, 1]
    assert [optimizer.state[one]["step"] for one in (model[2].bias, outside)] == [2, 0]
    cast = optimizer.state_dict(all_ranks=True)
    cast["tersum"]["0"][0]["momenta"] = cast["tersum"]["0"][0]["momenta"].float()
    with pytest.raises(ValueError, match="not uint8"):
        optimizer.load_state_dict(cast)

    group = optimizer.param_groups[0]
    for name, other in ("weight_decay", 0.5), ("update", "orthogonal"), ("k", 8), ("beta", 0.5):
        before = group[name]
        group[name] = other if rank.rank else before
        with pytest.raises(ValueError, match=f"but rank 1 updates 2.weight with .*{other}"):
            train(model, optimizer, rank.rank, [2])
        group[name] = before

    with pytest.raises(ValueError, match="complex parameters"):
        tt.DeMo(nn.Linear(2, 2, dtype=torch.complex64)).step()


@pytest.mark.long
def test_demo_counts_steps_compares_all_settings_and_takes_parameters_outside_the_model(job):
    job(demo_in_programs, group_timeout=30)
