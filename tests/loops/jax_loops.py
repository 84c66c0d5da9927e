"""The loops in JAX, each as one compiled step, and the adapter for tersum.jax."""

import jax
import jax.numpy as jnp
import loop_suite as suite
import numpy as np
import optax
import tersum.jax as tj
from tersum._exchange.noise import noise_by_parameter


def forward(weights, x):
    first, bias, last = weights
    return jnp.tanh(x @ first + bias) @ last


def loss_of(weights, batch, factor=1.0):
    x, y = batch
    return (jnp.square(forward(weights, x) - y) * factor).mean()


gradients_of = jax.grad(loss_of)


class Jax(suite.FrontEnd):
    distorts = ()  # It clips before it averages.

    def __init__(self, rank, spec):
        super().__init__(rank, spec)
        self.averages = []

    def average(self, momentum=suite.MOMENTUM):
        """Returns a transformation that averages gradients."""
        if self.spec is None:
            return optax.stateless(lambda gradients, _: tj.all_reduce(gradients, "average"))
        self.averages.append(tj.average_gradients(self.spec, momentum=momentum))
        return self.averages[-1]

    def train(self, step, state, inputs=None):
        """Calls the compiled step(state, *inputs(number)). The state begins with the models."""
        step, inputs = jax.jit(step), inputs or (lambda number: [[self.batch(number)]])
        for number in self.steps():
            for arguments in inputs(number):
                state = step(state, *arguments)
        self.models = state[0]

    def batch(self, step, number=0):
        return suite.batch(self.rank, step, number)

    def counters(self):
        return tj.statistics(self.averages[0])

    def weights(self, model):
        return jax.device_get(model)

    def maxima(self, values):
        return np.asarray(tj.all_reduce(values, "max"))


def sgd():
    return optax.sgd(suite.LEARNING_RATE, suite.MOMENTUM)


def updated(optimizer, weights, state, gradients):
    updates, state = optimizer.update(gradients, state, weights)
    return optax.apply_updates(weights, updates), state


def train(side, optimizer, gradients=gradients_of, inputs=None):
    """Trains one model with what gradients(weights, *arguments) returns."""

    def step(state, *arguments):
        (weights,), kept = state
        weights, kept = updated(optimizer, weights, kept, gradients(weights, *arguments))
        return [weights], kept

    weights = suite.first_weights(0)
    side.train(step, ([weights], optimizer.init(weights)), inputs)


def plain(side):
    train(side, optax.chain(side.average(), sgd()))


def accumulation(side):
    optimizer = optax.MultiSteps(optax.chain(side.average(), sgd()), 2)
    train(side, optimizer, inputs=lambda step: [[side.batch(step, number)] for number in (0, 1)])


def clipping(side):
    train(side, optax.chain(optax.clip_by_global_norm(suite.MAX_NORM), side.average(), sgd()))


def loss_scale(side):
    """It does what flax's DynamicScale does, and keeps the old state after an overflow."""
    optimizer, weights = optax.chain(side.average(), sgd()), suite.first_weights(0)

    def step(state, batch, factor):
        (weights,), kept, scale, good = state
        gradients = [one / scale for one in gradients_of(weights, batch, scale * factor)]
        new = updated(optimizer, weights, kept, gradients)
        is_finite = jnp.isfinite(optax.global_norm(new[0]))
        weights, kept = jax.tree.map(
            lambda *both: jnp.where(is_finite, *both), new, state_of(state)
        )
        good = jnp.where(is_finite, good + 1, 0)
        growth = jnp.where(good % suite.GROWTH_INTERVAL == 0, 2.0, 1.0)
        return [weights], kept, scale * jnp.where(is_finite, growth, 0.5), good

    def state_of(state):
        return state[0][0], state[1]

    def inputs(step):
        return [[side.batch(step), factor] for factor in suite.loss_factors(side.rank, step)]

    first = [weights], optimizer.init(weights), np.float32(suite.FIRST_SCALE), np.int32(0)
    side.train(step, first, inputs)


def gan(side, is_frozen=False):
    """The generator's pass also averages the critic's gradients, and discards the new state."""
    optimizers = [optax.chain(side.average(), sgd()) for _ in range(2)]
    models = [suite.first_weights(seed) for seed in range(2)]

    def generators_loss(critic, generator, noise):
        return jax.nn.softplus(-forward(critic, forward(generator, noise))).mean()

    def critics_loss(critic, real, fake):
        return jax.nn.softplus(jnp.stack([-forward(critic, real), forward(critic, fake)])).mean()

    def step(state, batch):
        ((critic, generator), (of_critic, of_generator)), (noise, real) = state, batch
        fake = forward(generator, noise)
        unused, gradients = jax.grad(generators_loss, (0, 1))(critic, generator, noise)
        if not is_frozen:
            updated(optimizers[0], critic, of_critic, unused)
        generator, of_generator = updated(optimizers[1], generator, of_generator, gradients)
        gradients = jax.grad(critics_loss)(critic, real, fake)
        critic, of_critic = updated(optimizers[0], critic, of_critic, gradients)
        return [critic, generator], [of_critic, of_generator]

    side.train(step, (models, [one.init(models[0]) for one in optimizers]))


def with_own_passes(side, gradients):
    """Trains with gradients(average, its state, weights, batch), which also returns that state."""
    average, optimizer, weights = side.average(momentum=None), sgd(), suite.first_weights(0)

    def step(state, batch):
        (weights,), of_average, kept = state
        found, of_average = gradients(average, of_average, weights, batch)
        weights, kept = updated(optimizer, weights, kept, found)
        return [weights], of_average, kept

    side.train(step, ([weights], average.init(weights), optimizer.init(weights)))


def by_hand(side):
    """Each of two tasks has a pass of its own, as in PCGrad, and the program adds them up."""

    def gradients(average, state, weights, batch):
        found = []
        for task in 0, 1:
            own = gradients_of(weights, batch, suite.task_mask(task))
            averaged, state = average.update(own, state, weights)
            found.append(averaged)
        return jax.tree.map(jnp.add, *found), state

    with_own_passes(side, gradients)


def sam(side):
    """Both passes are exchanged. The first only tells where the second is made."""

    def gradients(average, state, weights, batch):
        first, _ = average.update(gradients_of(weights, batch), state, weights)
        shifted = [one + suite.SAM_RADIUS * found for one, found in zip(weights, first)]
        return average.update(gradients_of(shifted, batch), state, weights)

    with_own_passes(side, gradients)


def maml(side):
    """Each rank adapts the weights to a task of its own, and differentiates through that."""

    def outer_loss(weights, inner, outer):
        found = gradients_of(weights, inner)
        return loss_of([one - suite.INNER_RATE * g for one, g in zip(weights, found)], outer)

    def inputs(step):
        return [[side.batch(step, 1), side.batch(step)]]

    train(side, optax.chain(side.average(), sgd()), jax.grad(outer_loss), inputs)


LOOPS = {
    **{name: globals()[name] for name in suite.LOOPS},
    "frozen_gan": lambda side: gan(side, is_frozen=True),
}


def failures(me, _front_end, cases):
    return suite.failures_of(Jax, LOOPS, me.rank, cases)


def outliers(me, _front_end, specs):
    """Returns by spec suite.drowned_share() of a step, and the metric of the matrix."""

    def measure(spec):
        average, gradient = tj.average_gradients(spec), {"weight": suite.spiky_gradient(me.rank)}
        first, state = average.update(gradient, average.init(None))
        jax.block_until_ready(average.update(gradient, state))
        return suite.drowned_share(first["weight"]), noise_by_parameter()

    tj.broadcast(0)
    return {spec: measure(spec) for spec in specs}


def link_bytes(me, _front_end, specs):
    """Returns this rank's bytes to the other host by spec."""

    def count(spec):
        average = tj.average_gradients(spec, momentum=0)
        states = [average.init(None)]

        def step(gradient):
            states.append(jax.block_until_ready(average.update(gradient, states.pop())[1]))
            tj.barrier()

        return suite.link_bytes_of(me.rank, me.size, step)

    tj.broadcast(0)
    return {spec: count(spec) for spec in specs}
