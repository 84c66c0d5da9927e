"""What programs do between the micro-batches of a step."""

import contextlib

import torch


def gradient_state():
    """Accelerate's class that says whether more micro-batches follow; None without Accelerate."""
    try:
        from accelerate.state import GradientState
    except ImportError:
        return None
    return GradientState


@contextlib.contextmanager
def accelerator(program):
    """The context of a program: the state that Accelerator() leaves for the whole process."""
    if not program.accelerate or not gradient_state():
        yield
        return
    from accelerate.utils import GradientAccumulationPlugin

    before = dict(gradient_state()._shared_state)  # an earlier model's program ends inside this one
    plugin = GradientAccumulationPlugin(program.passes, sync_each_batch=not program.no_sync)
    gradient_state()(plugin)
    try:
        yield
    finally:
        gradient_state()._reset_state()
        gradient_state()._shared_state.update(before)


def _own_part(tensor):
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


class MicroBatches:
    """Those of one step, on one rank."""

    def __init__(self, training):
        self.training, self.program = training, training.program
        self.sums = {}  # by parameter: what the program has taken out of .grad
        self.count = self.program.passes
        if self.program.uneven_passes:
            self.count = 1 + (training.rank + training.step + self.program.seed) % 3

    def _with_gradients(self):
        return [p for p in self.training.dense_parameters() if p.grad is not None]

    def before(self, part):
        is_last = part == self.count - 1
        if self.program.accelerate and gradient_state():  # as Accelerator.accumulate()
            gradient_state()()._set_sync_gradients(is_last)
        if is_last and self.program.no_sync:  # the sums are this rank's own, and must be averaged
            self._put_back()

    def after(self, part):
        if part == self.count - 1:
            self._put_back()
        elif self.program.between:
            getattr(self, f"_{self.program.between}")(part)

    def _put_back(self):
        for parameter, total in self.sums.items():
            if parameter.grad is None:
                parameter.grad = total
            else:
                parameter.grad.add_(total)
        self.sums = {}

    # ---- the values of the habit `between` ----

    def _read(self, part):
        training = self.training
        if not training.may_overflow:
            norms = [_own_part(p.grad).abs().float().norm().cpu() for p in self._with_gradients()]
            name = f"the norm of a gradient after micro-batch {part} of step {training.step}"
            training.observed[name] = torch.tensor(norms)

    def _scale(self, part):
        for parameter in self._with_gradients():
            parameter.grad.mul_(0.5)

    def _clip(self, part):
        self.training.entry.clip_by_norm(self.training, 0.1)

    def _move(self, part, zeroes=False):
        for parameter in self._with_gradients():
            earlier = self.sums.get(parameter)
            gradient = parameter.grad.clone()
            self.sums[parameter] = gradient if earlier is None else earlier + gradient
            if zeroes:
                parameter.grad.zero_()
            else:
                parameter.grad = None

    def _move_and_zero(self, part):
        self._move(part, zeroes=True)

    def _clear(self, part, zeroes=False):
        """As a guard that drops a bad batch."""
        if part == 0:
            self.training.model.zero_grad(set_to_none=not zeroes)

    def _zero(self, part):
        self._clear(part, zeroes=True)
