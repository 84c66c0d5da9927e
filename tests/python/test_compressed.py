"""The keyword `compressor`, and TERSUM_SUM_COMPRESSOR."""

import concurrent.futures
import os
import subprocess
import sys
import unittest

import ranks
import tersum

try:
    import numpy
except ImportError:
    numpy = None

# With 2 bits an element becomes -1, 0 or 1 times the largest magnitude of its block.
SPEC, SENT, DECODED = "qint:bits=2", [4, -3, 1, 0] * 1000, [4, -4, 0, 0] * 1000
SUMS = """
import array, sys, ranks
def run(comm):
    for call, times in zip((comm.all_reduce, comm.broadcast), sys.argv[1:]):
        for _ in range(int(times)):
            call(array.array("f", bytes(1 << 16)))
ranks.run(2, run)
"""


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

    def test_sums_are_those_of_the_decoded_arrays(self):
        def add(comm):
            own = numpy.array(SENT, numpy.float32)
            whole = comm.all_reduce(own, numpy.empty_like(own), compressor=SPEC)
            part = comm.reduce_scatter(
                own, numpy.empty(2000, own.dtype), op="average", compressor=SPEC
            )
            return whole.tolist(), part.tolist()

        self.assertEqual(
            ranks.run(2, add), 2 * [([2 * value for value in DECODED], DECODED[:2000])]
        )

    def test_a_block_keeps_the_variable_from_its_own_threads_calls(self):
        ticket = tersum.make_ticket()
        own = numpy.random.default_rng(0).standard_normal(20_000, numpy.float32)

        def add(rank):
            settings = {"host_id": rank, "sum_compressor": "fp16"}
            with tersum.Communicator(ticket=ticket, rank=rank, size=2, **settings) as comm:
                with tersum.exact_sums():
                    sums = [comm.all_reduce(own.copy())]
                    with concurrent.futures.ThreadPoolExecutor(1) as other:
                        sums.append(other.submit(comm.all_reduce, own.copy()).result())
                sums.append(comm.all_reduce(own.copy()))
            return [numpy.array_equal(one, 2 * own) for one in sums]

        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            self.assertEqual(list(pool.map(add, range(2))), 2 * [[True, False, False]])

    def test_ranks_that_disagree_on_the_variable_hear_both_values(self):
        ticket = tersum.make_ticket()

        def join(rank):
            with self.assertRaisesRegex(
                tersum.Error, "(?s)(?=.*TERSUM_SUM_COMPRESSOR)(?=.*fp16)(?=.*none)"
            ):
                tersum.Communicator(
                    ticket=ticket, rank=rank, size=2, sum_compressor=["fp16", "none"][rank]
                )

        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            list(pool.map(join, range(2)))

    def test_one_line_names_the_variable_if_most_bytes_are_plain_sums(self):
        def lines(sums, broadcasts, **variables):
            environment = {
                **os.environ,
                "TERSUM_COMPRESSOR": "preset:lean",
                "TERSUM_LOG": "warn",
                **variables,
            }
            job = subprocess.run(
                [sys.executable, "-c", SUMS, str(sums), str(broadcasts)],
                env=environment,
                text=True,
                cwd=os.path.dirname(os.path.abspath(__file__)),
                capture_output=True,
                check=True,
            )
            return job.stderr.count("set TERSUM_SUM_COMPRESSOR=preset:lean")

        self.assertEqual([lines(200, 1), lines(3, 1), lines(3, 20)], [1, 1, 0])
        self.assertEqual(lines(200, 1, TERSUM_SUM_COMPRESSOR="none"), 0)

    def test_what_cannot_work_is_refused(self):
        def refuse(comm):
            own, out = numpy.ones(4, numpy.float32), numpy.ones(8, numpy.float32)
            with self.assertRaisesRegex(tersum.InvalidArgument, "error feedback"):
                comm.all_gather(own, out, compressor="qint+ef")
            with self.assertRaisesRegex(tersum.InvalidArgument, "only all_reduce"):
                comm.all_gather(own, out, counts=[4, 4], compressor=SPEC)
            with self.assertRaisesRegex(tersum.Mismatch, "the compressors differ"):
                comm.all_gather(own, out, compressor=["qint", "fp8"][comm.rank])
            comm.barrier()  # a rank that has left would be the other one's error

        ranks.run(2, refuse)
