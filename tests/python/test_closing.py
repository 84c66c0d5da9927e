"""A rank that closes an exchange or a communicator fails only the calls that it has not ended."""

import unittest

import numpy
import ranks
import tersum

SLOW_RANK_1 = {"emulate": "10gbit;1=10mbit", "timeout_ms": 60_000}
COUNT = 70_000


def ones():
    return numpy.ones(COUNT, numpy.float32)


def error_of(work):
    try:
        work.wait()
    except tersum.Aborted as error:
        return str(error)
    return ""


class Closing(unittest.TestCase):
    def test_a_slow_rank_ends_the_step_before(self):
        def train(world, goes_on):
            exchange = tersum.GradientExchange(world, {"a": ones()}, "topk:ratio=0.1+ef")
            errors = [error_of(exchange.submit("a", ones()))]
            if world.rank in goes_on and not errors[0]:
                exchange.commit()
                following = exchange.submit("a", ones())
            if world.rank == 3:
                exchange.close()
            if world.rank == 2 and not errors[0]:
                errors.append("rank 3 has destroyed" in error_of(following))
            world.barrier()
            exchange.close()
            return errors

        for goes_on in [2], [2, 3]:
            found = ranks.run(4, lambda world: train(world, goes_on), **SLOW_RANK_1)  # noqa: B023
            self.assertEqual(found, [[""], [""], ["", True], [""]])

    def test_a_slow_rank_ends_the_collective_before(self):
        def gather(world):
            group = world.split(0)
            whole = numpy.zeros(3 * COUNT, numpy.float32)
            errors = [error_of(group.all_gather(ones(), whole, async_op=True))]
            following = group.barrier(async_op=True)
            if world.rank == 2:
                group.close()
            errors.append(bool(error_of(following)))
            world.barrier()
            return errors

        self.assertEqual(ranks.run(3, gather, **SLOW_RANK_1), [["", True]] * 3)


if __name__ == "__main__":
    unittest.main()
