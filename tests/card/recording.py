"""Records a rank's weights, losses and waits for the GPU, stage by stage."""

import contextlib
import dataclasses
import linecache
import warnings

import torch
from comparison import Stage


def _own_weights(model, optimizer):
    """Returns this rank's part of the trained weights. It does not communicate."""
    zero = vars(model).get("optimizer")
    handles = [one._handle for one in model.modules() if vars(one).get("_handle")]
    if hasattr(zero, "fp32_partitioned_groups_flat"):  # ZeRO 3
        held = zero.fp32_partitioned_groups_flat
    elif hasattr(zero, "single_partition_of_fp32_groups"):  # ZeRO 2
        held = zero.single_partition_of_fp32_groups
    elif handles:  # FSDP1
        held = [getattr(one.flat_param, "_local_shard", one.flat_param) for one in handles]
    else:
        held = [one for group in optimizer.param_groups for one in group["params"]]
    if torch.cuda.is_available():
        torch.cuda.synchronize()
    own = [getattr(one, "_local_tensor", one).detach() for one in held]
    return torch.cat([one.flatten().float().cpu() for one in own]).numpy()


class Recorder:
    """Collects the stages of a program. The program adds its figures to `stage`."""

    def __init__(self):
        self.stage, self.finished = Stage(), []

    def begin(self, model, optimizer):
        """Notes the weights from which the following stages measure their movement."""
        self.stage.start = _own_weights(model, optimizer)

    def finish(self, name, model, optimizer):
        """Ends a stage. Only now does it read the figures, which may be tensors on the GPU."""
        stage, end = self.stage, _own_weights(model, optimizer)
        losses, norms = list(map(float, stage.losses)), list(map(float, stage.norms))
        finished = dataclasses.replace(stage, name=name, end=end, losses=losses, norms=norms)
        self.finished.append(finished)
        self.stage = Stage(start=stage.start)
        print(f"# {name}: losses {[round(one, 4) for one in losses]}, facts {stage.facts}")

    @contextlib.contextmanager
    def noting_waits(self):
        """Notes each call at which set_sync_debug_mode("error") would stop. CPUs have none."""
        if not torch.cuda.is_available():
            yield
            return
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            torch.cuda.set_sync_debug_mode("warn")
            yield
            torch.zeros(1, device="cuda").item()  # This shows that waits are noticed at all.
            torch.cuda.set_sync_debug_mode("default")
        for one in caught:
            if "called a synchronizing" in str(one.message):
                file = "/".join(one.filename.split("/")[-2:])
                self.stage.waits.add((file, linecache.getline(one.filename, one.lineno).strip()))
        assert self.stage.waits, "PyTorch has not warned of item(): has its message changed?"


record = Recorder()  # A process is one rank of one program.
