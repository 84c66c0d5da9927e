"""The training loop of a program. It is the same for Tersum and for the reference."""

import contextlib
import copy
import io

import torch

from . import detours, micro_batches, unshared
from .model import Holder, Net, batch, layer, make_teacher
from .optimizers import (
    Accumulating,
    Lookahead,
    added_group,
    inner,
    make_optimizers,
    make_schedule,
)

OVERFLOW_STEP, SPIKE_STEP = 1, 2


def local(tensor):
    """A copy on the CPU of what this rank has of a tensor."""
    tensor = tensor.detach()
    return (tensor.to_local() if hasattr(tensor, "to_local") else tensor).to("cpu", copy=True)


class Training:
    """One run of a program on one rank. `entry` says how the ranks work together."""

    def __init__(self, program, entry):
        self.program, self.entry = program, entry
        self.rank, self.device = entry.rank, entry.device
        self.net = self.teacher = None
        self.step = 0
        self.started = False  # the loop has begun
        self.stepped = False  # an optimizer's step() has returned
        self.initial = {}  # weights after the set-up
        self.observed = {}  # what the program computes beside its weights
        self.hook_calls = 0
        self.averages = {}  # of the weights, for detours.evaluate_averages()
        self.earlier = None  # a finished Training that the program still holds

    # ---- set-up ----

    def _build(self, resuming=False):
        program = self.program
        changed = resuming and self.step > program.change_at
        torch.default_generator.manual_seed(
            program.seed * 8 + 4 * resuming + self.rank * program.own_seeds
        )
        self.net = Net(program).to(self.device)
        if program.change == "add" and changed:
            self._add_layer()
        if program.change == "frozen" or (program.change == "unfreeze" and not changed):
            self._freeze(True)
        self.scaler = None
        if program.scaler:
            self.scaler = torch.amp.GradScaler(self.device.type, 256.0, growth_interval=2)
        if program.teacher:
            self.teacher = self.entry.wrap_teacher(make_teacher(program))
            self.teachers_bias = local(self.teacher[0].bias)
            self.entry.connect_teacher(self)
        self._wrap()
        self._make_optimizers()
        freezes = program.change == ("freeze" if changed else "thaw")
        if freezes and program.sharded:  # compress() packs what the launcher will find trainable
            self._freeze(True)
        self.entry.connect(self)
        self._attach_optimizers()
        if freezes:
            self._freeze(True)

    def _wrap(self):
        form = self.program.compiled_model
        for module in {"inside": [self.net], "blocks": [self.net.first, self.net.last]}.get(
            form, ()
        ):
            module.compile(backend="eager")
        self.wrapped = self.entry.wrap(self.net)
        self.model = Holder(self.wrapped) if self.program.holder else self.wrapped
        if form == "outside":
            self.model = torch.compile(self.model, backend="eager")
        if self.program.hook and self.step >= self.program.hook_at:
            self.entry.register_hook(self)

    def _make_optimizers(self):
        made = make_optimizers(self.program, self.net, self.entry.data_group)
        if self.program.schedule_first:
            self.schedule = make_schedule(self.program, made[0])
        self.optimizers = [self.entry.distribute(optimizer, self) for optimizer in made]
        if self.program.wrapper == "accumulating":
            wrapper = Lookahead if self.program.lookahead else Accumulating
            self.optimizers = [wrapper(optimizer) for optimizer in self.optimizers]

    def _attach_optimizers(self):
        self.entry.attach(self)
        self.compiled_steps = {}
        first = inner(self.optimizers[0])
        if not self.program.schedule_first:
            self.schedule = make_schedule(self.program, first)
        if self.program.step_hook:
            first.register_step_post_hook(self._count_step)

    def _count_step(self, *_):
        self.hook_calls += 1

    def _freeze(self, frozen):
        if self.program.head_first:
            self.net.first.requires_grad_(not frozen)
            self.net.middle.requires_grad_(not frozen)
        first = self.program.seed % 2 and self.program.checkpoint != "reentrant"
        (self.net.first if first else self.net.middle).requires_grad_(not frozen)

    def _add_layer(self):
        torch.default_generator.manual_seed(self.program.seed)
        self.net.added = layer(self.program).to(self.device)
        if self.program.optimizer == "muon":  # it takes matrices only
            self.net.added.bias.requires_grad_(False)

    # ---- events ----

    def _change(self):
        change = self.program.change
        if change in ("freeze", "thaw", "unfreeze"):
            self._freeze(change == "freeze")
        elif change == "add":
            self._add_layer()
            self.optimizers[0].add_param_group(added_group(self.program, self.net))
        elif change == "new_optimizer":
            self._make_optimizers()
            self._attach_optimizers()
        if change in ("unfreeze", "add") and self.entry.has_fixed_parameters:
            state = self.entry.state_dict(self) if self.entry.carries_state else None
            self._wrap()
            self.entry.connect(self)
            self.entry.attach(self)
            self.entry.load_state_dict(self, state)

    def parts(self):
        model = self.wrapped if self.program.is_fsdp1 else self.net
        return [part for part in (model, *self.optimizers, self.schedule, self.scaler) if part]

    def _resume(self):
        """Saves all, and goes on with new objects, as a new job would."""
        saved = [part.state_dict() for part in self.parts()], self.entry.state_dict(self)
        if self.program.is_fsdp:
            states, own = copy.deepcopy(saved)
        else:
            file = io.BytesIO()
            torch.save(saved, file)
            states, own = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
        self._build(resuming=True)
        for part, state in zip(self.parts(), states):
            part.load_state_dict(state)
        self.entry.load_state_dict(self, own)

    def _evaluate(self):
        self.entry.before_evaluation(self)
        self.model.eval()
        with getattr(torch, self.program.evaluate)():
            arguments, _ = batch(self.program, 7, self.step, 0, self.device)
            self.observed[f"the evaluation before step {self.step}"] = self.model(*arguments)
        self.model.train()
        self.entry.after_evaluation(self)

    # ---- a step ----

    @property
    def turn(self):
        """Which half of the optimizers steps."""
        return self.step % 2 if self.program.toggled else 0

    @property
    def stepping(self):
        return self.optimizers[self.turn :: 2] if self.program.toggled else self.optimizers

    @property
    def may_overflow(self):
        return self.scaler and self.step == OVERFLOW_STEP

    def dense_parameters(self):
        return [p for name, p in self.net.named_parameters() if name != "table.weight"]

    def resting_parameters(self):
        resting = [one for one in self.optimizers if one not in self.stepping]
        return [p for one in resting for group in one.param_groups for p in group["params"]]

    @contextlib.contextmanager
    def _toggled(self):
        """As Lightning's toggle_optimizer()."""
        resting = self.resting_parameters()
        for parameter in resting:
            parameter.requires_grad_(False)
        yield
        for parameter in resting:
            parameter.requires_grad_(True)

    def _zero_grad(self):
        if self.program.zero_grad == "model":
            self.model.zero_grad()
        else:
            for optimizer in self.optimizers:
                optimizer.zero_grad(set_to_none=self.program.zero_grad != "to_zero")

    def _taught(self, output, target):
        """The output and the target, after the second model has had its say."""
        habit = self.program.teacher
        if habit == "in_the_graph":  # as a reward model, or a perceptual loss
            return output + self.teacher(output) / 4, target
        if habit == "moving":  # as a reference model that follows the trained one
            self.teacher[0].bias.data.to_local().copy_(self.teachers_bias * 0.9**self.step)
        with torch.set_grad_enabled(habit == "frozen"):
            return output, target + self.teacher(target) / 4

    def _backward(self, loss):
        program, inputs = self.program, None
        if not program.iterators:
            return loss.backward()
        if program.is_ddp and program.checkpoint != "reentrant":
            inputs = (one for one in self.net.parameters() if one.requires_grad)
        torch.autograd.backward(iter([loss]), inputs=inputs)

    def _pass(self, part):
        learn = self._learn
        if self.program.compiled_model == "step":
            learn = torch.compile(learn, backend="eager")
        return learn(*batch(self.program, self.rank, self.step, part, self.device))

    def _learn(self, arguments, target):
        program = self.program
        precision = contextlib.nullcontext()
        if program.autocast:
            precision = torch.autocast(self.device.type, getattr(torch, program.autocast))
        with precision:
            output = (self.net if program.flags == "manual_backward" else self.model)(*arguments)
        if program.teacher:
            output, target = self._taught(output, target)
        loss = (output - target).square().mean() / program.passes
        scaled = self.scaler.scale(loss) if self.scaler else loss
        if program.spike and self.step == SPIKE_STEP:
            scaled = scaled * 32
        overflows = {"all_overflow": True, "one_overflows": self.rank == 1}.get(program.scaler)
        if overflows and self.step == OVERFLOW_STEP:
            scaled = scaled * float("inf")
        self.entry.before_backward(self, scaled)
        self._backward(scaled)
        return loss.detach()

    def _pass_before_last(self, part):
        with self.entry.no_sync(self) if self.program.no_sync else contextlib.nullcontext():
            loss = self._pass(part)
        for optimizer in self.optimizers:
            if isinstance(optimizer, Accumulating):
                optimizer.sync_gradients = False
                optimizer.step()
                optimizer.zero_grad()
                optimizer.sync_gradients = True
        return loss

    def _passes(self):
        """Those of a step. Returns the sum of their losses."""
        batches, loss = micro_batches.MicroBatches(self), 0
        for part in range(batches.count):
            batches.before(part)
            loss = loss + (self._pass if part == batches.count - 1 else self._pass_before_last)(
                part
            )
            batches.after(part)
        return loss

    def _compute_gradients(self):
        """All that comes before the optimizer's step; also the closure."""
        program = self.program
        if program.zero_grad != "after" or program.lbfgs:
            self._zero_grad()
        loss = self._passes()
        self.entry.after_backward(self)
        if program.clip and self.scaler:
            for optimizer in self.stepping:
                self.scaler.unscale_(optimizer)
        if program.clip == "norm":
            self.entry.clip_by_norm(self, 0.3)
        elif program.clip == "value":
            torch.nn.utils.clip_grad_value_(self.dense_parameters(), 0.01, foreach=False)
        if program.reads == "gradient_norm" and not self.may_overflow and self.turn == 0:
            norm = local(self.net.last.weight.grad).float().norm()
            self.observed[f"the norm of a gradient in step {self.step}"] = norm
        if program.reads == "mean_loss" or program.lbfgs:
            loss = self.entry.mean(loss)
        self.observed[f"the loss of step {self.step}"] = loss
        self.entry.before_update(self)
        return loss

    def _plain_step(self, optimizer):
        if self.program.compiled == "always" or (self.program.compiled and self.step > 0):
            if optimizer not in self.compiled_steps:
                step = torch.compile(lambda: optimizer.step(), backend="eager")
                self.compiled_steps[optimizer] = step
            self.compiled_steps[optimizer]()
        else:
            optimizer.step()

    def _update(self):
        program = self.program
        if not program.closure:
            self._compute_gradients()
        for optimizer in self.stepping:
            with self.entry.stepping(inner(optimizer)):
                if program.closure and optimizer is self.stepping[0]:
                    loss = optimizer.step(self._compute_gradients)
                    self.observed[f"what step {self.step} has returned"] = loss
                elif self.scaler:
                    self.scaler.step(optimizer)
                else:
                    self._plain_step(optimizer)
            self.stepped = True
        if self.scaler:
            self.scaler.update()
        self.entry.after_update(self)
        if program.zero_grad == "after":
            self._zero_grad()

    def update(self):
        """A step without its schedule."""
        with self._toggled():
            if self.program.alone and self.step == self.program.alone_at:
                detours.run_alone(self)
            if self.program.lone and self.step == self.program.lone_at:
                detours.run_lone_pass(self)
            self.entry.run_step(self, self._update)

    def _train_step(self):
        program = self.program
        if program.schedule == "by_hand":
            for group in self.optimizers[0].param_groups:
                group["lr"] = self.optimizers[0].defaults["lr"] * 0.8**self.step
        self.update()
        if self.schedule:
            self.schedule.step()
        if program.reads == "weight_average":
            average = self.observed.get("the average of a weight", 0)
            self.observed["the average of a weight"] = (average + local(self.net.first.weight)) / 2

    def weights(self):
        return {name: local(p) for name, p in self.net.named_parameters()}

    def run(self):
        """Returns the weights at the end, and all else that the program has seen."""
        with micro_batches.accelerator(self.program), unshared.collector(self):
            return self._run()

    def _run(self):
        program = self.program
        if program.earlier_model:
            detours.train_an_earlier_model(self)
        if program.second_group:
            detours.train_in_another_group(self)
        if program.dropped:
            unshared.drop_a_model(self)
        self._build()
        self.initial = self.weights()
        self.started = True
        if program.restore == "weights":
            other = {name: p.detach() * 0.95 for name, p in self.net.named_parameters()}
        if program.first:
            unshared.run_before_training(self)
        short = program.uneven and self.rank == program.ranks - 1
        with self.entry.loop(self):
            for self.step in range(program.steps - 2 if short else program.steps):
                if self.step == program.closes_at:
                    self.entry.close(self)
                if program.hook and 0 < self.step == program.hook_at:
                    self.entry.register_hook(self)
                if program.restore == "resume" and self.step == program.restore_at:
                    self._resume()
                if self.step == program.change_at:
                    self._change()
                if program.restore == "weights" and self.step == program.restore_at:
                    self.net.load_state_dict(other, strict=False)
                    self.entry.after_loading(self)
                    if not self.stepped:
                        self.initial = self.weights()
                if program.evaluate and self.step % 2 == 0:
                    self._evaluate()
                if program.wrapped_again and self.step == 2:
                    self.wrapped = self.model = None
                    self._wrap()
                detours.between_steps(self)
                unshared.between_steps(self)
                self._train_step()
        self.entry.finish(self)
        weights = self.weights()
        observed = {name: local(value) for name, value in self.observed.items()}
        if program.entry != "server":  # which promises nothing about buffers
            observed.update({name: local(value) for name, value in self.net.named_buffers()})
        observed["the number of calls of a step hook"] = torch.tensor(self.hook_calls)
        return weights, observed
