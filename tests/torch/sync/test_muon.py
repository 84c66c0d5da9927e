"""MuonAdamW against PyTorch's two optimizers, and which parameters each of them gets."""

import copy

import pytest
import tersum.torch as tt
import torch
from sync_support import flat, mlp, train
from torch import nn

pytestmark = pytest.mark.long(on="gpus")


class Transformer(nn.Module):
    def __init__(self, tied=False):
        super().__init__()
        self.pos_emb = nn.Parameter(torch.zeros(8, 16))
        self.tokens = nn.Embedding(32, 16)
        self.output = nn.Linear(16, 32, bias=False)
        if tied:
            self.output.weight = self.tokens.weight
        self.blocks = nn.ModuleList([nn.TransformerEncoderLayer(16, 2, 32)])

    def get_output_embeddings(self):
        return self.output


HIDDEN = ["self_attn.in_proj_weight", "self_attn.out_proj.weight", "linear1.weight"]


@pytest.mark.parametrize("tied", [False, True])
def test_muon_gets_the_hidden_matrices(tied):
    model = Transformer(tied)
    model.blocks[0].norm1.requires_grad_(False)
    muon, adamw = tt.split_for_muon(model, adamw=["*.linear2.*"])
    assert list(muon) == [f"blocks.0.{name}" for name in HIDDEN]
    assert {*muon, *adamw} == {name for name, p in model.named_parameters() if p.requires_grad}
    assert list(tt.split_for_muon(mlp())[0]) == ["0.weight", "2.weight"]


@pytest.mark.everyday
def test_steps_are_those_of_pytorchs_optimizers():
    model, theirs = mlp(), mlp()
    start = flat(model)
    muon, adamw = (list(named.values()) for named in tt.split_for_muon(theirs))
    shared = {"lr": 0.01, "weight_decay": 0.1}
    optimizers = [
        torch.optim.Muon(muon, momentum=0.9, adjust_lr_fn="match_rms_adamw", **shared),
        torch.optim.AdamW(adamw, betas=(0.9, 0.95), **shared),
    ]
    optimizer = tt.MuonAdamW(model, **shared)
    for step in range(5):
        for own, other in zip(model.parameters(), theirs.parameters()):
            own.grad = torch.randn_like(own) * (1 + step)
            other.grad = own.grad.clone()
        for one in (optimizer, *optimizers):
            one.step()
    assert (flat(model) - flat(theirs)).norm() < 0.02 * (flat(model) - start).norm()  # their bf16
    assert torch.equal(model[4].weight, theirs[4].weight)


def test_it_resumes_bit_for_bit():
    model = mlp()
    optimizer = tt.MuonAdamW(model, 0.01)
    train(model, optimizer, 0, range(3))
    again = copy.deepcopy(model)
    resumed = tt.MuonAdamW(again)
    resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    assert torch.equal(
        train(again, resumed, 0, range(3, 6)), train(model, optimizer, 0, range(3, 6))
    )


def test_wrong_uses_are_refused():
    model = mlp()
    with pytest.raises(TypeError, match="pass the model"):
        tt.MuonAdamW(model.parameters())
    with pytest.raises(ValueError, match="matches no parameter"):
        tt.MuonAdamW(model, adamw=["head.*"])
    with pytest.raises(ValueError, match="lr is -1"):
        tt.MuonAdamW(model, -1)
    with pytest.raises(ValueError, match="real matrices"):
        tt.MuonAdamW(model).add_param_group({"params": [nn.Parameter(torch.ones(3))], "muon": True})
