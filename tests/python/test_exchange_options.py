"""The options of both gradient exchanges, and the state that waits for a KeptExchange's plan."""

import unittest
from array import array

import ranks
import tersum
from tersum._arrays import view
from tersum._exchange.checkpoint import about, residuals_in
from tersum._exchange.kept import KeptExchange, Options, Planned
from tersum._library import DTYPES
from test_kept_exchange import plan, step

SMALL = {"compress_min_bytes": 1, "status_port": 0}
TOP = "topk:k=1+ef"


def planned(names, shape=(2,), **fields):
    return [Planned(name, shape, DTYPES["float32"], n, **fields) for n, name in enumerate(names)]


def used(world):
    """Returns an exchange whose gradient "a" has the residual [0, 3]."""
    kept = plan(KeptExchange(), world, "a")
    step(kept, a=[4, 3])
    return kept


def residual(saved):
    return list(array("f", bytes(residuals_in(saved)["a"])))


class Choices(unittest.TestCase):
    def test_a_gradient_exchange_sums_and_follows_each_rule(self):
        def work(world):
            own = {name: array("f", [4, 1 + world.rank]) for name in "abc"}
            rules = {"a": "none", "c": "none"}
            exchange = tersum.GradientExchange(world, own, TOP, rules, op="sum")
            for text, wrong in ("size or type", array("i", [0, 0])), ("read-only", bytes(8)):
                with self.assertRaisesRegex(tersum.InvalidArgument, text):
                    exchange.submit("a", wrong)
            exchange.submit("b", own["b"])
            with self.assertRaises(tersum.Error) as caught:
                exchange.wait("c")
            self.assertEqual(caught.exception.code, "InvalidState")
            for name in "ac":
                exchange.submit(name, own[name])
            exchange.wait()
            results = [list(one) for one in own.values()]
            exchange.commit()
            return results, exchange.statistics()["dense_bytes"]

        self.assertEqual(ranks.run(2, work, **SMALL), [([[8, 3], [8, 0], [8, 3]], 24)] * 2)

    def test_a_kept_exchange_passes_its_options_on(self):
        def work(world):
            kept, own = KeptExchange(), [4, 1 + world.rank]
            kept.replan(world, planned("ab"), Options(TOP, "b=none", sums=True))
            self.assertEqual(step(kept, a=own, b=own), {"a": [8, 0], "b": [8, 3]})
            self.assertTrue(about(kept.save()).sums and kept.is_stateful)
            kept.replan(world, planned("ab"), Options("sign+ef", "a=none", momentum=0.5))
            self.assertEqual(kept.momenta(), {"a": 0, "b": 0.5})
            for owner in 0, 1:
                kept.replan(world, planned("a", owner=owner), Options(payloads_wait=True))
                self.assertEqual(step(kept, a=own)["a"] == [4, 1.5], world.rank == owner)
                self.assertFalse(kept.is_stateful or kept.payloads_wait)
                self.assertFalse(about(kept.save()).has_state)
            for wrong in array("f", [0]), array("i", [0, 0]):
                with self.assertRaisesRegex(tersum.InvalidArgument, "a has the wrong size"):
                    kept.submit({0: view(wrong, "a")})
            slices = []
            for options in Options(), Options(bucket_bytes=1), Options(slice_bytes=1 << 14):
                kept = KeptExchange()
                kept.replan(world, planned("ab", (2, 1 << 12)), options)
                step(kept, a=bytes(1 << 15), b=bytes(1 << 15))
                slices.append(kept.counters()["slices"])
            return slices

        self.assertEqual(ranks.run(2, work, **SMALL), [[1, 2, 4]] * 2)


class WaitingState(unittest.TestCase):
    def setUp(self):
        self.world = tersum.Communicator(status_port=0)
        self.addCleanup(self.world.close)
        self.kept = used(self.world)

    def next_result(self, names="a"):
        return step(plan(self.kept, self.world, names), a=[0, 0])["a"]

    def test_factors_multiply_and_outlive_a_change_of_plan(self):
        plan(self.kept, self.world, "ab")
        self.kept.scale_residuals(2)
        self.kept.scale_residuals(4)
        self.assertEqual(residual(self.kept.save()), [0, 24])
        plan(self.kept, self.world, "ba")
        self.assertEqual(self.next_result(), [0, 24])

    def test_a_factor_from_before_the_change_counts_once(self):
        self.kept.scale_residuals(2)
        self.assertEqual(self.next_result("ab"), [0, 6])

    def test_a_plan_without_a_step_loses_no_residual(self):
        for names in "b", "":
            plan(self.kept, self.world, names)
            self.assertTrue(self.kept.has_state)
            self.assertEqual(residual(self.kept.save()), [0, 3])
        self.kept.scale_residuals(2)  # it does nothing without a plan
        self.assertEqual(self.next_result(), [0, 3])
        self.assertEqual(self.next_result(), [0, 0])

    def test_given_residuals_replace_those_that_wait(self):
        plan(self.kept, self.world, "ab").set_residuals({"a": view(array("f", [5, 0]), "a")})
        self.assertEqual(self.next_result(), [5, 0])

    def test_residuals_are_dropped_on_request_and_counters_stay(self):
        for drop in KeptExchange.forget, KeptExchange.reset, KeptExchange.close:
            self.kept = used(self.world)
            if drop is not KeptExchange.close:
                plan(self.kept, self.world, "ab")
            drop(self.kept)
            self.assertFalse(self.kept.has_state)
            self.assertEqual(self.next_result(), [0, 0])
            self.assertEqual(self.kept.counters()["steps"], 2)

    def test_a_rollback_and_a_new_step_number_keep_the_residuals(self):
        self.kept.submit({0: view(array("f", [9, 1]), "a")}).wait()
        self.kept.rollback()
        self.kept.set_step(7)
        saved = self.kept.save()
        self.assertEqual((about(saved).step, residual(saved)), (7, [0, 3]))

    def test_each_rank_saves_its_own_of_the_loaded_states_or_takes_over_another(self):
        def train(world):
            kept = plan(KeptExchange(), world, "a")
            step(kept, a=[9, 2 + 2 * world.rank])
            return kept, kept.save()

        def resume(world):
            kept = plan(KeptExchange(), world, "b")
            kept.load(saved[::-1])
            return kept.save()

        (_, self.kept), saved = zip(*ranks.run(2, train, status_port=0))
        self.assertEqual(ranks.run(2, resume, status_port=0), list(saved))
        self.kept.replan(self.world, planned("a", compressor=TOP), Options())
        self.kept.restore(takes_over=True)
        self.assertEqual(about(self.kept.save())[:3], (0, 1, 0))
        self.assertEqual(self.next_result(), [0, 2])  # rank 1's share of the earlier average
