"""Small FSDP programs that accumulate gradients, written as words, with or without Tersum."""

import contextlib
import os
import sys
import types
import warnings
from unittest import mock

import tersum.torch
import torch
import torch.distributed as dist
from meshes import mesh_of, random
from torch import nn
from torch.distributed import fsdp
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
from torch.utils.checkpoint import checkpoint

KINDS = "fsdp2", "fsdp1", "fsdp1 flat"
SMALL_GRADIENTS_TOO = {"TERSUM_COMPRESS_MIN_BYTES": "1"}


class Block(nn.Module):
    """Two layers, of which the second may be left out."""

    def __init__(self, width):
        super().__init__()
        self.always, self.rare = nn.Linear(width, width), nn.Linear(width, width)

    def forward(self, x, with_rare):
        x = self.always(x).tanh()
        return self.rare(x) if with_rare else x


class Net(nn.Module):
    """With `with_rare` false, a whole module and a part of each other one get no gradient."""

    def __init__(self, width=37, recomputes=False):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second, self.rare = Block(width), Block(width), Block(width)
        self.last, self.width, self.recomputes = nn.Linear(width, 1), width, recomputes

    def forward(self, x, with_rare=True):
        x = self.first(x, with_rare)
        if self.recomputes:
            x = checkpoint(self.second, x, with_rare, use_reentrant=True)
        else:
            x = self.second(x, with_rare)
        return self.last(self.rare(x, True) if with_rare else x).float() * 1


def shard(net, kind, device, offload=False, dtype=None):
    warnings.filterwarnings("ignore", module="torch")  # of deprecation and frozen parameters
    if kind == "fsdp2":
        options = {"mp_policy": fsdp.MixedPrecisionPolicy(dtype, dtype)}
        if offload:
            options["offload_policy"] = fsdp.CPUOffloadPolicy(pin_memory=device.type != "cpu")
        mesh = mesh_of(device.type, (dist.get_world_size(),))
        for module in net.first, net.second, net.rare, net:
            fsdp.fully_shard(module, mesh=mesh, **options)
        return net
    return fsdp.FullyShardedDataParallel(
        net,
        auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy([Block]),
        cpu_offload=fsdp.CPUOffload(offload),
        mixed_precision=fsdp.MixedPrecision(dtype),
        device_id=device,
        use_orig_params=kind == "fsdp1",
    )


@contextlib.contextmanager
def accelerates_sign(model):
    """What Accelerator.accumulate() leaves behind with sync_each_batch, before the last batch."""
    model._is_accelerate_prepared = True
    state = types.SimpleNamespace(_shared_state={"sync_gradients": False})
    module = types.SimpleNamespace(GradientState=state)
    with mock.patch.dict(sys.modules, {"accelerate.state": module}):
        yield


class Program:
    """Runs words. "early" and "last" are micro-batches, and "-" before them leaves layers out.

    sign: How it marks early ones: by FSDP's own means, as Accelerate does, or not at all.
    spec: The compressor, or None for the plain framework.
    """

    def __init__(self, me, kind, sign="fsdp", spec="none", net=None, scales=False, **options):
        self.kind, self.sign, self.device, self.batches = kind, sign, me.device, 0
        self.net = net or Net()
        wrapping = {name: options.pop(name) for name in ("offload", "dtype") if name in options}
        self.model = shard(self.net, kind, me.device, **wrapping)
        trained = [one for one in self.model.parameters() if one.requires_grad]
        self.optimizer = torch.optim.SGD(trained, 0.1, momentum=0.5)
        scaler = torch.amp.GradScaler if kind == "fsdp2" else ShardedGradScaler
        self.scaler = scaler(me.device.type, 256.0, growth_interval=2, enabled=scales)
        if spec is not None:
            options.setdefault("accumulation", os.environ.get("PLACE", "local"))
            self.reducer = tersum.torch.compress(self.model, spec, **options)

    @contextlib.contextmanager
    def _signed(self):
        if self.sign == "accelerate":
            with accelerates_sign(self.model):
                yield
        elif self.sign == "fsdp" and self.kind != "fsdp2":
            with self.model.no_sync():
                yield
        else:
            if self.sign == "fsdp":
                self.model.set_requires_gradient_sync(False)
            yield
            if self.sign == "fsdp":
                self.model.set_requires_gradient_sync(True)

    def _backward(self, word):
        self.batches += 1
        x = random(self.batches, dist.get_rank(), 8, self.net.width).to(self.device)
        loss = (self.model(x, not word.startswith("-")) - x[:, :1].sin()).square().mean()
        is_infinite = word.endswith("!") and dist.get_rank() == 1
        self.scaler.scale(loss * float("inf") if is_infinite else loss).backward()

    def clip(self, norm=0.05):
        self.scaler.unscale_(self.optimizer)
        if self.kind == "fsdp2":
            nn.utils.clip_grad_norm_(self.model.parameters(), norm)
        else:
            self.model.clip_grad_norm_(norm)

    def run(self, words):
        for word in words.split():
            if "early" in word or "last" in word:
                with self._signed() if "early" in word else contextlib.nullcontext():
                    self._backward(word)
            elif word == "clip":
                self.clip()
            elif word == "step":
                self.scaler.step(self.optimizer)
                self.scaler.update()
                self.optimizer.zero_grad()
            elif word == "evaluate-and-drop":
                with torch.no_grad():
                    self.model(torch.ones(1, self.net.width, device=self.device))
                self.model.zero_grad()
            elif word == "drop-some":
                self.net.first.always.zero_grad()
            else:
                self.optimizer.zero_grad(set_to_none={"drop": True, "zero": False}[word])
        return self

    def weights(self):
        """This rank's shards, as one vector on the CPU."""
        shards = [getattr(one, "_local_tensor", one) for one in self.model.parameters()]
        return torch.cat([one.detach().cpu().flatten() for one in shards])
