"""tersum.GradientExchange."""

import array
import unittest

import ranks
import tersum


def gradients(rank):
    return {"first": array.array("f", [rank + 1] * 4), "second": array.array("f", [0, rank * 100, 0, 0])}


class Exchange(unittest.TestCase):
    def test_averages(self):
        def function(comm):
            exchange = tersum.GradientExchange(comm, gradients(0))
            for _ in range(2):
                mine = gradients(comm.rank)
                exchange.submit("second", mine["second"])
                exchange.submit("first", mine["first"])
                exchange.wait("first")
                exchange.wait()
                exchange.commit()
            self.assertEqual(exchange.statistics()["steps"], 2)
            return [list(x) for x in mine.values()]
        self.assertEqual(ranks.run(2, function), [[[1.5] * 4, [0, 50, 0, 0]]] * 2)

    def test_a_gradient_arrives_before_its_bucket_is_full(self):
        def function(comm):
            exchange, mine = tersum.GradientExchange(comm, gradients(0)), gradients(comm.rank)
            early = list(exchange.submit("second", mine["second"]).wait())
            exchange.submit("first", mine["first"])
            exchange.commit()
            return [list(mine["first"]), early]
        self.assertEqual(ranks.run(2, function), [[[1.5] * 4, [0, 50, 0, 0]]] * 2)

    def test_what_compression_left_out_comes_later_also_after_a_restart(self):
        def function(comm):
            def make():
                return tersum.GradientExchange(comm, {"x": array.array("f", bytes(16))}, "topk:k=1+ef")

            def step(exchange, values):
                x = array.array("f", values)
                exchange.submit("x", x).wait()
                exchange.commit()
                return list(x)
            exchange = make()
            first = step(exchange, [4, 3, 0, 0])
            restarted = make()
            restarted.load(exchange.save())
            return first, step(restarted, [0, 0, 0, 0])
        self.assertEqual(ranks.run(2, function, compress_min_bytes=1), [([4, 0, 0, 0], [0, 3, 0, 0])] * 2)

    def test_a_rollback_keeps_no_residual_of_its_step(self):
        def function(comm):
            exchange = tersum.GradientExchange(comm, {"x": array.array("f", bytes(16))}, "topk:k=1+ef")
            exchange.submit("x", array.array("f", [4, 3, 0, 0])).wait()
            exchange.rollback()
            x = array.array("f", [0, 0, 1, 0])
            exchange.submit("x", x).wait()
            exchange.commit()
            return list(x)
        self.assertEqual(ranks.run(2, function, compress_min_bytes=1), [[0, 0, 1, 0]] * 2)

    def test_what_a_rank_owes_goes_on_in_a_job_of_others(self):
        def step(exchange, values):
            x = array.array("f", values)
            exchange.submit("x", x).wait()
            exchange.commit()
            return list(x)

        def before(comm):
            exchange = tersum.GradientExchange(comm, {"x": array.array("f", bytes(16))}, "topk:k=1+ef")
            step(exchange, [9, 4 * comm.rank, 0, 0])
            return exchange.save()
        saved = ranks.run(2, before, compress_min_bytes=1)

        def after(comm):
            exchange = tersum.GradientExchange(comm, {"x": array.array("f", bytes(16))}, "topk:k=1+ef")
            if comm.rank == 0:  # the others are new
                exchange.take_over(saved[1])
            return step(exchange, [0, 0, 0, 0])
        for size in (1, 2, 3):
            self.assertEqual(ranks.run(size, after, compress_min_bytes=1), [[0, 2, 0, 0]] * size)

    def test_a_matrix_is_sent_as_its_factors(self):
        def function(comm):
            rows = [[u * v for v in range(1, 7)] for u in range(1, 5)]
            matrix = memoryview(array.array("f", [x for row in rows for x in row])).cast("B").cast("f", (4, 6))
            exchange = tersum.GradientExchange(comm, {"w": matrix}, "powersgd:rank=1")
            exchange.submit("w", matrix).wait()
            exchange.commit()
            self.assertTrue(all(abs(a - b) < 1e-4 for x, y in zip(matrix.tolist(), rows) for a, b in zip(x, y)))
            return exchange.statistics()["sent_bytes"]
        self.assertEqual(ranks.run(2, function, compress_min_bytes=1), [4 * (4 + 6)] * 2)

    def test_refusals(self):
        with tersum.Communicator() as comm:
            exchange = tersum.GradientExchange(comm, gradients(0), rules={"first": "none"})
            with self.assertRaisesRegex(tersum.InvalidArgument, "no gradient 'third'"):
                exchange.submit("third", array.array("f", [0]))
            with self.assertRaisesRegex(tersum.InvalidArgument, "another size"):
                exchange.submit("first", array.array("f", [0]))
            with self.assertRaisesRegex(tersum.InvalidArgument, "topq"):
                tersum.GradientExchange(comm, gradients(0), "topq")
