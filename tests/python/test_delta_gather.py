"""DeltaGather: only what has changed crosses between hosts."""

import unittest

import ranks
import tersum

try:
    import numpy
except ImportError:
    numpy = None

COUNT = 300_000


def weights_of(rank, step):
    values = numpy.random.default_rng(rank).standard_normal(COUNT).astype(numpy.float32)
    values[: 100 * step] = numpy.nan
    return values


@unittest.skipIf(numpy is None, "needs NumPy")
class Changes(unittest.TestCase):
    def test_only_the_first_call_sends_everything(self):
        def gather(comm):
            sent, out = [], numpy.empty(2 * COUNT, numpy.float32)
            with tersum.DeltaGather(comm, {"layer": out.nbytes}) as delta:
                for step in 0, 0, 1:
                    work = delta.all_gather("layer", weights_of(comm.rank, step), out, True)
                    right = numpy.concatenate([weights_of(rank, step) for rank in range(2)])
                    self.assertEqual(work.wait().tobytes(), right.tobytes())
                    sent.append(delta.statistics()["link_sent_bytes"])
                self.assertEqual(delta.statistics()["remembered_bytes"], out.nbytes)
                with self.assertRaisesRegex(tersum.InvalidArgument, "out needs 600000"):
                    delta.all_gather("layer", weights_of(0, 0), out[1:])
            with self.assertRaisesRegex(tersum.InvalidArgument, "closed"):
                delta.statistics()
            return numpy.diff([0, *sent])

        for whole, same, changed in ranks.run(2, gather, emulate="100gbit"):
            self.assertEqual((whole, same), (4 * COUNT + 1, 2 * 16 + 1))  # hashes, and an answer
            self.assertLess(changed, 1000)
