"""The exchange that keeps residuals over plans and ranks, and what is known of its saved state."""

import array
import ctypes
import os
import unittest
from unittest import mock

import ranks
import tersum
from tersum._arrays import view
from tersum._exchange.checkpoint import About, about, residuals_in
from tersum._exchange.kept import KeptExchange, Options, Planned
from tersum._library import DTYPES, InvalidArgument, call


def plan(kept, communicator, names, length=2):
    gradients = [
        Planned(name, (length,), DTYPES["float32"], place, compressor="topk:k=1+ef")
        for place, name in enumerate(names)
    ]
    kept.replan(communicator, gradients, Options())
    kept.restore()
    return kept


def step(kept, **gradients):
    """The others are skipped."""
    places = {one.name: place for place, one in enumerate(kept.gradients)}
    arrays = {name: array.array("f", values) for name, values in gradients.items()}
    kept.submit({places[name]: view(one, name) for name, one in arrays.items()})
    kept.skip_rest()
    kept.commit()
    return {name: list(one) for name, one in arrays.items()}


def saved_by(size):
    def train(communicator):
        kept = plan(KeptExchange(), communicator, "a")
        step(kept, a=[9, 2 + 2 * communicator.rank])
        return kept.save()

    return ranks.run(size, train)


class Kept(unittest.TestCase):
    def test_residuals_and_counters_outlive_plans_and_skipped_steps(self):
        def train(communicator):
            kept = plan(KeptExchange(), communicator, "ab")
            step(kept, a=[4, 3], b=[1, 2])
            step(plan(kept, communicator, "cba"), c=[1, 0])
            return step(kept, a=[0, 0], b=[0, 0]), kept.counters()["steps"]

        self.assertEqual(ranks.run(2, train), [({"a": [0, 3], "b": [1, 0]}, 3)] * 2)

    def test_the_plan_tells_which_gradients_share_a_bucket(self):
        def buckets(communicator):
            # The backward pass begins with the last one, and two of them fill a bucket.
            gradients = [Planned(str(place), (4,), DTYPES["float32"], place) for place in range(5)]
            kept = KeptExchange()
            kept.replan(communicator, gradients, Options(compressor="none", bucket_bytes=32))
            with self.assertRaisesRegex(InvalidArgument, "count is 4, but the exchange has 5"):
                call("exchange_get_buckets", kept._handle, (ctypes.c_int * 4)(), 4)
            return kept.buckets()

        self.assertEqual(ranks.run(2, buckets), [[2, 1, 1, 0, 0]] * 2)
        with mock.patch.dict(os.environ, TERSUM_POLICY="dear"):
            self.assertEqual(ranks.run(2, buckets), [[0] * 5] * 2)

    def test_a_job_of_any_size_loads_the_states_of_all_ranks(self):
        for before, now, owed in (1, 2, 2), (2, 1, 3), (2, 3, 3):
            saved = saved_by(before)

            def resume(communicator, saved=saved):
                kept = plan(KeptExchange(), communicator, "a")
                kept.load(saved)
                return step(kept, a=[0, 0])["a"]

            self.assertEqual(ranks.run(now, resume), [[0, owed]] * now)

    def test_residuals_are_read_given_and_dropped_by_name(self):
        saved = saved_by(2)[1]
        self.assertEqual(about(saved), About(rank=1, size=2, step=1, sums=False, has_state=True))
        owed = array.array("f", bytes(residuals_in(saved)["a"]))
        self.assertEqual(list(owed), [0, 4])

        def train(communicator):
            kept = plan(KeptExchange(), communicator, "ab")
            kept.set_residuals({"b": view(owed, "b")})
            given = step(kept, a=[1, 2], b=[0, 0])
            kept.reset()
            return given, about(kept.save()).step, step(kept, a=[0, 0])

        self.assertEqual(ranks.run(1, train), [({"a": [0, 2], "b": [0, 4]}, 0, {"a": [0, 0]})])

    def test_refusals_have_reasons(self):
        (own,), (other, _) = saved_by(1), saved_by(2)

        def reasons(communicator):
            found = []
            kept = plan(KeptExchange(), communicator, "a", length=3)
            for saved in bytes(100), own[:-1], other, b"tersumc9" + own[8:]:
                with self.assertRaises(tersum.InvalidArgument) as caught:
                    kept.load([saved])
                found.append(caught.exception.reason)
            return found

        expected = ["NoCheckpoint", "Damaged", "OtherRank", None]
        self.assertEqual(ranks.run(1, reasons), [expected])
