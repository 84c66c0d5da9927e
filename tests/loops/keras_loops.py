"""The loops in Keras 3, and the adapters for its optimizers and for TensorFlow's tapes.

The tests of horovod/keras_jobs start it on all ranks, with any backend, in one of two ways:

    keras_loops.py loops FRONT_ENDS SPEC...    judges all loops, and fails if one does
    keras_loops.py bytes FRONT_ENDS SPEC...    prints the ranks' bytes between hosts, as JSON

FRONT_ENDS is "optimizer", "tape", or both with a comma. The ranks act as two hosts.
"""

import importlib
import json
import os
import sys

import horovod.keras as hvd
import keras
import loop_suite as suite
import numpy as np
from keras import ops

BACKEND = keras.backend.backend()
backend = importlib.import_module(BACKEND)


def forward(weights, x):
    first, bias, last = weights
    return ops.matmul(ops.tanh(ops.add(ops.matmul(x, first), bias)), last)


def loss_of(weights, batch, factor=1.0):
    x, y = batch
    return ops.mean(ops.multiply(ops.square(ops.subtract(forward(weights, x), y)), factor))


def exact(gradients):
    return [hvd.allreduce(one) for one in gradients]


# ---- the front ends ----


class Optimizer(suite.FrontEnd):
    """The gradients are a rank's own, and a DistributedOptimizer averages what it applies."""

    twins = {"loss_scale": "plain"}

    def add(self, first=None, passes=1, momentum=suite.MOMENTUM, **options):
        """Returns the variables of a new model, and their optimizer."""
        first = first or suite.first_weights(len(self.models))
        names = [f"model_{len(self.models)}_{index}" for index in range(len(first))]
        self.models.append([keras.Variable(one, name=name) for one, name in zip(first, names)])
        hvd.broadcast_variables(self.models[-1], 0)
        optimizer = keras.optimizers.SGD(suite.LEARNING_RATE, momentum, **options)
        optimizer = self.distributed(optimizer, passes)
        if len(self.models) == 1:
            self.first_optimizer = optimizer
        return self.models[-1], optimizer

    def distributed(self, optimizer, passes):
        if self.spec is None:
            return accumulating(optimizer, passes)
        options = {"backward_passes_per_step": passes, "average_aggregated_gradients": True}
        compression = hvd.Compression.spec(self.spec)
        return hvd.DistributedOptimizer(optimizer, compression=compression, **options)

    def local_gradients(self, loss_of, variables, wrap=lambda tape: tape):
        if BACKEND == "jax":
            return backend.grad(loss_of)([one.value for one in variables])
        if BACKEND == "torch":
            for one in variables:
                one.value.grad = None
            loss_of(variables).backward()
            return [one.value.grad for one in variables]
        with backend.GradientTape() as tape:
            loss = loss_of(variables)
        return wrap(tape).gradient(loss, variables)

    def gradients(self, loss_of, variables):
        """Returns the gradients of loss_of(variables), as a program of this front end gets them."""
        return self.local_gradients(loss_of, variables)

    def apply(self, optimizer, gradients, variables):
        gradients = gradients if self.spec else exact(gradients)
        if BACKEND != "jax" or not isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
            optimizer.apply(gradients, variables)
            return
        # On JAX, Keras can scale a loss only without side effects.
        own, weights = ([one.value for one in some] for some in (optimizer.variables, variables))
        weights, own = optimizer.stateless_apply(own, gradients, weights)
        for one, value in zip([*variables, *optimizer.variables], [*weights, *own]):
            one.assign(value)

    def train(self, step, inputs=None):
        """Calls step(*arguments) for all that inputs(number) has. TensorFlow compiles it."""
        step = backend.function(step, autograph=False) if BACKEND == "tensorflow" else step
        for number in self.steps():
            for arguments in inputs(number) if inputs else [[self.batch(number)]]:
                step(*arguments)

    def batch(self, step, number=0):
        return suite.batch(self.rank, step, number)

    def counters(self):
        return self.first_optimizer.statistics()

    def weights(self, model):
        return [ops.convert_to_numpy(one) for one in model]

    def maxima(self, values):
        return np.max(hvd.allgather_object(values), 0)


class Tape(Optimizer):
    """A DistributedGradientTape averages each pass, and the optimizer is a plain one."""

    distorts = "clipping", "sam"  # Each result of a tape counts as applied, also SAM's first.

    def distributed(self, optimizer, passes):
        return accumulating(optimizer, passes)

    def gradients(self, loss_of, variables):
        if self.spec is None:
            return exact(self.local_gradients(loss_of, variables))
        return self.local_gradients(loss_of, variables, self._distributed_tape)

    def _distributed_tape(self, tape):
        wrap = importlib.import_module("horovod.tensorflow").DistributedGradientTape
        self._tape = wrap(tape, compression=hvd.Compression.spec(self.spec))
        return self._tape

    def apply(self, optimizer, gradients, variables):
        optimizer.apply(gradients, variables)

    def counters(self):
        return self._tape.statistics()


def accumulating(optimizer, passes):
    steps = {"gradient_accumulation_steps": passes if passes > 1 else None}
    return type(optimizer).from_config({**optimizer.get_config(), **steps})


FRONT_ENDS = {"optimizer": Optimizer, "tape": Tape}

# ---- the loops ----


def plain(side, inputs=None, **options):
    variables, optimizer = side.add(**options)

    def step(batch):
        gradients = side.gradients(lambda weights: loss_of(weights, batch), variables)
        side.apply(optimizer, gradients, variables)

    side.train(step, inputs)


def accumulation(side):
    plain(side, lambda step: [[side.batch(step, number)] for number in (0, 1)], passes=2)


def clipping(side):
    plain(side, global_clipnorm=suite.MAX_NORM)


def loss_scale(side):
    variables, inner = side.add()
    optimizer = keras.optimizers.LossScaleOptimizer(inner, suite.FIRST_SCALE, suite.GROWTH_INTERVAL)
    optimizer.build(variables)

    def step(batch, factor):
        def scaled(weights):
            return optimizer.scale_loss(loss_of(weights, batch, factor))

        side.apply(optimizer, side.gradients(scaled, variables), variables)

    def inputs(step):
        factors = map(np.asarray, suite.loss_factors(side.rank, step))
        return [[side.batch(step), factor] for factor in factors]

    side.train(step, inputs)


def gan(side):
    """The generator's pass runs through the critic, whose optimizer has a pass of its own."""
    (critic, of_critic), (generator, of_generator) = side.add(), side.add()

    def step(batch):
        noise, real = batch
        fake = ops.stop_gradient(forward(generator, noise))

        def generators_loss(weights):
            return ops.mean(ops.softplus(-forward(critic, forward(weights, noise))))

        def critics_loss(weights):
            scores = ops.stack([-forward(weights, real), forward(weights, fake)])
            return ops.mean(ops.softplus(scores))

        side.apply(of_generator, side.gradients(generators_loss, generator), generator)
        side.apply(of_critic, side.gradients(critics_loss, critic), critic)

    side.train(step)


def by_hand(side):
    """Each of two tasks has a pass of its own, as in PCGrad, and the program adds them up."""
    variables, optimizer = side.add()

    def step(batch):
        found = [
            side.gradients(lambda weights, mask=mask: loss_of(weights, batch, mask), variables)
            for mask in map(suite.task_mask, (0, 1))
        ]
        side.apply(optimizer, list(map(ops.add, *found)), variables)

    side.train(step)


def at_shifted_weights(side, first_gradients, factor):
    """Moves the weights along the gradients of a first pass, for the pass that is applied."""
    variables, optimizer = side.add()

    def step(first, batch):
        found = first_gradients(lambda weights: loss_of(weights, first), variables)
        before = [ops.stop_gradient(ops.add(one, 0.0)) for one in variables]
        for one, values, gradient in zip(variables, before, found):
            one.assign(values + factor * gradient)
        gradients = side.gradients(lambda weights: loss_of(weights, batch), variables)
        for one, values in zip(variables, before):
            one.assign(values)
        side.apply(optimizer, gradients, variables)

    side.train(step, lambda step: [[side.batch(step, int(factor < 0)), side.batch(step)]])


def sam(side):
    """A tape exchanges both passes. With an optimizer each rank has its own shift."""
    at_shifted_weights(side, side.gradients, suite.SAM_RADIUS)


def maml(side):
    """First-order MAML, in which each rank adapts the weights to a task of its own."""
    at_shifted_weights(side, side.local_gradients, -suite.INNER_RATE)


LOOPS = {name: globals()[name] for name in suite.LOOPS}


def link_bytes(kind, spec):
    """Returns all ranks' bytes to the other host."""
    side = kind(hvd.rank(), spec)
    variables, optimizer = side.add([np.zeros(suite.LARGE, np.float32)], momentum=0.0)

    def step(gradient):
        found = side.gradients(lambda one: ops.sum(ops.multiply(one[0], gradient)), variables)
        side.apply(optimizer, found, variables)
        hvd.allgather_object(None)

    return hvd.allgather_object(suite.link_bytes_of(hvd.rank(), hvd.size(), step))


def main(job, front_ends, *specs):
    rank, local_size = int(os.environ["TERSUM_RANK"]), int(os.environ["TERSUM_SIZE"]) // 2
    os.environ["TERSUM_HOST_ID"] = "ab"[rank // local_size]
    os.environ.update(TERSUM_LOCAL_RANK=str(rank % local_size), TERSUM_LOCAL_SIZE=str(local_size))
    hvd.init()
    kinds = [FRONT_ENDS[name] for name in front_ends.split(",")]
    if job == "bytes":
        cases = [(kind, spec) for kind in kinds for spec in specs]
        cases = [one for one in cases if not (one[0] is Tape and suite.has_momentum(one[1]))]
        found = {f"{kind.__name__} {spec}": link_bytes(kind, spec) for kind, spec in cases}
        if rank == 0:
            print(f"bytes: {json.dumps(found)}")
        return
    cases = [(loop, spec) for spec in specs for loop in suite.LOOPS]
    failures = [
        text for kind in kinds for text in suite.failures_of(kind, LOOPS, rank, cases).values()
    ]
    if any(hvd.allgather_object(failures)):
        sys.exit("\n".join(failures) or 1)


if __name__ == "__main__":
    main(*sys.argv[1:])
