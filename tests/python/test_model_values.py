"""The two ways to share a model's values: ModelSync, and parameter servers."""

import os
import tempfile
import unittest
from array import array
from pathlib import Path
from unittest import mock

import ranks
import tersum
from tersum._arrays import view
from tersum._model_sync import ModelSync, takes


class Rounds(unittest.TestCase):
    def test_only_some_methods_average_gradients(self):
        methods = "bsp", "local", "local:warmup=2"
        self.assertEqual(list(map(takes, methods)), [(False, True), (False, False), (False, True)])

    def test_each_call_does_its_part_of_a_step(self):
        def work(world):
            values, gradient = array("f", [1 + world.rank]), array("f", [2 + 4 * world.rank])
            for wrong in array("f", [0, 0]), array("i", [0]):
                with self.assertRaisesRegex(tersum.InvalidArgument, "x and its gradient differ"):
                    ModelSync(world, {"x": (view(values, "x"), view(wrong, "x"))}, "bsp")
            arrays = {"x": (view(values, "x"), view(gradient, "x"))}
            sync = ModelSync(world, arrays, "postlocal:steps=2,warmup=1")
            self.assertTrue(sync.needs()[0])
            sync.before_update()
            sync.after_update()
            self.assertEqual((values[0], gradient[0]), (1, 4))
            seen = []
            for _ in range(3):
                values[0] += 2 * world.rank
                needs = sync.needs()
                sync.after_update()
                seen.append((*needs, values[0]))
            counters = sync.statistics()
            self.assertEqual(
                [counters[n] for n in ("steps", "meetings", "dense_bytes")], [4, 1, 16]
            )
            sync.average()
            self.assertEqual(values[0], 4)
            saved = sync.save()
            sync.close()

            sync = ModelSync(world, arrays, "postlocal:steps=2,warmup=1")
            sync.load(view(saved, "saved"))
            self.assertFalse(sync.needs()[0])  # the warm-up is over
            with self.assertRaisesRegex(tersum.InvalidArgument, "steps is 0"):
                sync.set_steps(0)
            sync.set_steps(1)
            for _ in range(3):
                sync.after_update()
                self.assertTrue(sync.needs()[1])
            sync.close()
            return seen

        first, second = ranks.run(2, work, status_port=0)
        self.assertEqual(first, [(False, False, 1), (False, True, 3), (False, False, 3)])
        self.assertEqual(second, [(False, False, 3), (False, True, 3), (False, False, 5)])


class Servers(unittest.TestCase):
    def test_each_parameter_has_its_own_values_compressor_and_version(self):
        def work(world):
            start = {"a": array("f", [8, 8]), "b": array("f", [4, 4]), "empty": array("f")}
            options = {"compressors": {"b": "topk:k=1"}, "communicator": world}
            worker = tersum.ParameterClient(start, "sgd:lr=1", **options)
            for text, function, *arguments in [
                ("no parameter 'c'", worker.push, "c", start["a"]),
                ("a has 2 elements, not 3", worker.push, "a", array("f", [0] * 3)),
                ("a must be float32", worker.push, "a", array("i", [0, 0])),
                ("read-only", worker.pull, "a", memoryview(start["a"]).toreadonly()),
            ]:
                with self.assertRaisesRegex(tersum.InvalidArgument, text):
                    function(*arguments)
            worker.push("a", array("f", [2, 4]), rate=0.5)
            for _ in range(2):
                worker.push("b", array("f", [1, 3]))
            found = [(list(worker.pull(n, start[n]).wait()), worker.version(n)) for n in start]
            worker.close()
            with self.assertRaisesRegex(tersum.InvalidArgument, "topq"):
                tersum.ParameterClient(start, pull_compressor="topq", communicator=world)
            return found

        expected = [([7, 6], 1), ([4, -2], 2), ([], 0)]
        self.assertEqual(ranks.run(1, work, status_port=0), [expected])

    @mock.patch.dict(os.environ, TERSUM_SECRET="of the test")
    def test_a_server_ends_after_its_worker_and_leaves_the_values_in_its_file(self):
        found = []
        with tempfile.TemporaryDirectory() as folder:
            for first in (8, 9):
                server = tersum.ParameterServer("127.0.0.1", Path(folder, "state"))
                with mock.patch.dict(os.environ, TERSUM_SERVERS=server.address):
                    worker = tersum.ParameterClient({"a": array("f", [first])}, "add")
                worker.push("a", array("f", [1]))
                found += worker.pull("a", array("f", [0])).wait()
                self.assertFalse(server.wait(0))
                worker.close()
                self.assertTrue(server.wait(60))
                del server
        self.assertEqual(found, [9, 10])
