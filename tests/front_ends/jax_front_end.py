"""The jobs that check the gradients of tersum.jax."""

import gradient_checks as checks
import jax
import tersum.jax as tj
from tersum._exchange.noise import noise_by_parameter


def outliers(me, _front_end, specs):
    """Returns by spec checks.drowned_share() of a step, and the metric of the matrix."""

    def measure(spec):
        average, gradient = tj.average_gradients(spec), {"weight": checks.spiky_gradient(me.rank)}
        first, state = average.update(gradient, average.init(None))
        jax.block_until_ready(average.update(gradient, state))
        return checks.drowned_share(first["weight"]), noise_by_parameter()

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

        return checks.link_bytes_of(me.rank, me.size, step)

    tj.broadcast(0)
    return {spec: count(spec) for spec in specs}
