"""An entry point with planted faults, to test the test. A program's seed says which fault."""

import os
import signal
import threading

import tersum.torch as tt

from . import entries, references

FAULTS = ("none", "bit", "gradient", "replica", "refusal", "late", "error", "death", "hang")


class Planted(entries.Ddp):
    def before_update(self, training):
        fault, weight = FAULTS[self.program.seed], training.net.middle.weight
        if (fault, training.step) in (("refusal", 0), ("late", 1)):
            tt.compress(training.model, "no_such_compressor")
        if training.step != 1:
            return
        if fault == "bit":
            weight.grad.mul_(1 + 2**-16)
        elif fault == "gradient":
            weight.grad.mul_(1.005)
        elif self.rank != 1:
            return
        elif fault == "replica":  # below the tolerance
            training.net.last.bias.grad.mul_(1 + 2**-16)
        elif fault == "error":
            raise ValueError("this error is not one of Tersum's")
        elif fault == "death":
            os.kill(os.getpid(), signal.SIGKILL)
        elif fault == "hang":
            threading.Event().wait()


class Unfollowing(entries.LossyDdp):
    """Its residuals ignore clipping and loss scales, which those of the launcher follow."""

    options = {"follow": False}


class Deferring(references.Fsdp):
    """It reduces only in the last of two micro-batches, though the program has not allowed that."""

    passes = 0

    def before_backward(self, training, loss):
        self.passes += 1
        training.net.set_requires_gradient_sync(self.passes % 2 == 0)


class Forgetful(references.Entry):
    """Ranks that never exchange anything."""
