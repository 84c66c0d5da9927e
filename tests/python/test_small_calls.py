"""Calls that end a group, make one beside it, or ask an exchange or a server for one number."""

import unittest
from array import array

import ranks
import tersum


class SmallCalls(unittest.TestCase):
    def test_an_abort_reaches_all_ranks_with_its_reason(self):
        def work(world):
            world.check()
            world.all_reduce(array("f", [0]))
            if world.rank == 0:
                world.receive(array("f", [0]), 1)
                world.abort("the disk is full")
            with self.assertRaisesRegex(tersum.Aborted, "the disk is full"):
                if world.rank == 1:
                    world.send(array("f", [0]), 0)
                world.barrier()
            with self.assertRaisesRegex(tersum.Aborted, "the disk is full"):
                world.check()

        ranks.run(2, work)

    def test_a_group_beside_another_has_its_ranks_and_calls_of_its_own(self):
        def work(world):
            with tersum.Communicator.beside(world.handle.value) as group:
                order = [(world, 1), (group, 10)][:: -1 if world.rank else 1]
                works = {n: one.all_reduce(array("i", [n]), async_op=True) for one, n in order}
                return group.rank, works[1].wait()[0], works[10].wait()[0]

        self.assertEqual(ranks.run(2, work), [(0, 2, 20), (1, 2, 20)])

    def test_only_a_compressor_that_takes_the_momentum_over_reports_it(self):
        def work(world):
            gradients = {name: array("f", [0] * 64) for name in ("plain", "signs")}
            options = {"rules": {"plain": "none"}, "momentum": 0.5}
            exchange = tersum.GradientExchange(world, gradients, "sign+ef", **options)
            return exchange.momentum("plain"), exchange.momentum("signs")

        self.assertEqual(ranks.run(2, work, compress_min_bytes=1), [(0, 0.5)] * 2)

    def test_a_worker_knows_how_far_it_is_ahead(self):
        def work(world):
            start = {"weight": array("f", [8])}
            worker = tersum.ParameterClient(start, "sgd:lr=1", communicator=world, staleness=5)
            for _ in range(3 if world.rank else 1):
                worker.push("weight", array("f", [1]))
                worker.flush()
            world.barrier()
            worker.pull("weight", array("f", [0])).wait()
            lead = worker.lead("weight")
            world.barrier()
            worker.close()
            world.barrier()
            return lead

        self.assertEqual(ranks.run(2, work), [0, 2])
