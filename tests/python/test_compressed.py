"""The keyword `compressor` of all-gathers and messages."""

import unittest

import ranks
import tersum

try:
    import numpy
except ImportError:
    numpy = None

# With 2 bits an element becomes -1, 0 or 1 times the largest magnitude of its block.
SPEC, SENT, DECODED = "qint:bits=2", [4, -3, 1, 0] * 1000, [4, -4, 0, 0] * 1000


@unittest.skipIf(numpy is None, "needs NumPy")
class Compressed(unittest.TestCase):
    def test_all_ranks_get_the_decoded_arrays_of_all(self):
        def gather(comm):
            own = numpy.array(SENT, numpy.float16) * (comm.rank + 1)
            out = comm.all_gather(own, numpy.empty(2 * own.size, own.dtype), compressor=SPEC)
            return out.tolist(), comm.sent_bytes

        for out, sent_bytes in ranks.run(2, gather):
            self.assertEqual(out, DECODED + [2 * value for value in DECODED])
            self.assertEqual(sent_bytes, 16 + 8 * 4 + 1000)

    def test_a_message_arrives_decoded(self):
        def pass_on(comm):
            if comm.rank == 0:
                return comm.send(numpy.array(SENT, numpy.float32), 1, compressor=SPEC).tolist()
            return comm.receive(numpy.empty(len(SENT), numpy.float32), 0, compressor=SPEC).tolist()

        self.assertEqual(ranks.run(2, pass_on), [SENT, DECODED])

    def test_what_cannot_work_is_refused(self):
        def refuse(comm):
            own, out = numpy.ones(4, numpy.float32), numpy.ones(8, numpy.float32)
            with self.assertRaisesRegex(tersum.InvalidArgument, "error feedback"):
                comm.all_gather(own, out, compressor="qint+ef")
            with self.assertRaisesRegex(tersum.InvalidArgument, "only all_gather"):
                comm.all_gather(own, out, counts=[4, 4], compressor=SPEC)
            with self.assertRaisesRegex(tersum.Mismatch, "the compressors differ"):
                comm.all_gather(own, out, compressor=["qint", "fp8"][comm.rank])
            comm.barrier()  # a rank that has left would be the other one's error

        ranks.run(2, refuse)
