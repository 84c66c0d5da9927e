"""ParameterClient: what a pull sees of the workers' pushes."""

import unittest
from array import array

import ranks
import tersum


class Staleness(unittest.TestCase):
    def values_after_one_push_each(self, **options):
        def work(world):
            start = {"weight": array("f", [8])}
            worker = tersum.ParameterClient(start, "sgd:lr=0.5", communicator=world, **options)
            worker.push("weight", array("f", [2 + 4 * world.rank]))
            worker.flush()
            world.barrier()
            values = worker.pull("weight", array("f", [0])).wait()
            version = worker.version("weight")
            worker.close()
            world.barrier()
            return values[0], version

        return ranks.run(2, work)

    def test_by_default_the_workers_make_one_step_together(self):
        self.assertEqual(self.values_after_one_push_each(), [(6, 1)] * 2)

    def test_without_a_bound_each_push_is_a_step(self):
        self.assertEqual([x[1] for x in self.values_after_one_push_each(staleness=None)], [2, 2])
