"""The options of calls reach the library, wrong ones are refused, and a Work keeps its arrays."""

import os
import unittest
import weakref
from array import array
from unittest import mock

import ranks
import tersum
from tersum._arrays import view
from tersum._communicator import _call_options
from tersum._settings import check_torch_variables


def floats(*values):
    return array("f", values)


class Arguments(unittest.TestCase):
    def test_a_misspelt_variable_of_the_front_end_is_named_with_the_nearest(self):
        for wrong, right in [
            ("TERSUM_TORCH_WEIGHT", "TERSUM_TORCH_WEIGHTS"),
            ("TERSUM_TORCH_overlap", "TERSUM_TORCH_OVERLAP"),
            ("TERSUM_TORCH_COMPRESSOR", "TERSUM_COMPRESSOR"),
            ("TERSUM_TORCH_COMPRESSOR_RULES", "TERSUM_COMPRESSOR_RULES"),
        ]:
            for function in tersum.make_ticket, tersum.ParameterServer:
                with mock.patch.dict(os.environ, {wrong: "1"}):
                    with self.assertRaisesRegex(tersum.InvalidArgument, rf"{wrong} .* {right}\?"):
                        function()

    def test_known_variables_and_those_of_kubernetes_hide_no_wrong_one(self):
        names = "SYNC OVERLAP WEIGHTS ACCUMULATION ALL_CALLS PYTHON"
        names += " SERVICE_HOST SERVICE_PORT_WEB PORT_80_TCP JOB_PORT SYNK"
        with mock.patch.dict(os.environ, {f"TERSUM_TORCH_{n}": "tcp://x" for n in names.split()}):
            with self.assertRaisesRegex(tersum.InvalidArgument, "^TERSUM_TORCH_SYNK is not"):
                check_torch_variables()

    def test_each_keyword_fills_its_own_field(self):
        found = _call_options(True, 2.5, 9, pre_scale=2, post_scale=3, tag=4, may_spoil=True)
        fields = "timeout_ms stream pre_scale post_scale tag may_spoil stream_ordered".split()
        self.assertEqual([getattr(found, one) for one in fields], [2500, 9, 2, 3, 4, 1, 0])
        found = _call_options(False)
        self.assertEqual([getattr(found, one) for one in fields], [0, None, 1, 1, 0, 0, 0])
        found = _call_options(True, timeout=0)  # 0 would mean the default timeout
        self.assertEqual((found.timeout_ms, found.stream), (1, 1))

    def test_reductions_take_their_operator_and_leave_the_input(self):
        def work(world):
            own = floats(2, 7) if world.rank else floats(3, 5)
            results = [
                world.reduce_scatter(own, floats(0), op="max"),
                world.reduce(memoryview(own).toreadonly(), floats(0, 0), op="product") or [],
                world.all_to_all(own * 2, floats(0, 0, 0, 0)),
                own,
            ]
            with world.split(world.rank) as alone:
                return [*map(list, results), alone.size, alone.world_rank(0)]

        first, second = ranks.run(2, work, status_port=0)
        self.assertEqual(first, [[3], [6, 35], [3, 5, 2, 7], [3, 5], 1, 0])
        self.assertEqual(second, [[7], [], [3, 5, 2, 7], [2, 7], 1, 1])

    def test_arrays_that_do_not_fit_are_refused_before_anything_is_sent(self):
        def work(world):
            one, two, three = (floats(*[0] * count) for count in (1, 2, 3))
            fixed, on_gpu = memoryview(two).toreadonly(), view(two, "x")._replace(on_device=True)
            for text, function, *arguments in [
                ("out needs 1$", world.reduce_scatter, two, two),
                ("out needs 4$", world.all_gather, two, two),
                ("out needs 2$", world.all_to_all, two, three),
                ("out needs 2$", world.reduce, two, three, world.rank),
                ("out is of int32, the array of float32", world.all_reduce, one, array("i", [0])),
                ("3 elements are not 2 equal parts", world.all_to_all, three, three),
                ("receive_counts is None", world.all_to_all, two, two, [1, 1]),
                ("send_counts is None", world.all_to_all, two, two, None, [1, 1]),
                ("needs 2 numbers", world.all_gather, two, two, [2]),
                ("needs 2 numbers", world.all_gather, two, two, [3, -1]),
                ("needs 2 numbers", world.all_gather, one, three, [1, 1]),
                ("has 2 elements, but counts say 1", world.all_gather, two, two, [1, 1]),
                ("out is read-only", world.all_reduce, two, fixed),
                ("read-only", world.receive, fixed, 1 - world.rank),
                ("read-only", world.broadcast, fixed, 1 - world.rank),
                ("GPU memory, the other is not", world.all_reduce, two, on_gpu),
                ("not negative", tersum.DeltaGather, world, {"a": 4, "b": -1}),
                ("place is 'disk'", tersum.DeltaGather, world, None, 0, "disk"),
                ("round_bytes is -1", tersum.DeltaGather, world, None, 0, "host", -1),
            ]:
                with self.assertRaisesRegex(tersum.InvalidArgument, text):
                    function(*arguments)
            return world.sent_bytes

        self.assertEqual(ranks.run(2, work, status_port=0, timeout_ms=20_000), [0, 0])

    def test_an_error_has_its_builtin_class_and_names_even_rank_0(self):
        def work(world):
            with self.assertRaises(ValueError) as caught:
                world.broadcast(floats(0), root=2)
            self.assertEqual((caught.exception.rank, caught.exception.reason), (None, None))
            with world.split(0) as group:
                group.barrier()
                if world.rank:
                    with self.assertRaises(ConnectionError) as caught:
                        group.receive(floats(0), 0)
            return caught.exception.code, caught.exception.rank

        found = ranks.run(2, work, status_port=0, timeout_ms=20_000)
        self.assertEqual(found, [("InvalidArgument", None), ("PeerLost", 0)])

    def test_a_call_keeps_its_arrays_until_it_has_ended_and_no_longer(self):
        def work(world):
            if world.rank:
                world.barrier()
                return [world.send(floats(5 + tag), 0, tag=tag)[0] for tag in (0, 1)]
            forgotten, kept = floats(0), floats(0)
            references = weakref.ref(forgotten), weakref.ref(kept)
            world.receive(forgotten, 1, async_op=True)
            pending = world.receive(kept, 1, tag=1, async_op=True)
            pending.forget_result()
            del forgotten, kept
            self.assertEqual([one() for one in references], [floats(0)] * 2)
            world.barrier()
            pending.block()
            self.assertEqual((pending.done, pending.stage), (True, "done"))
            return [references[1]()[0], pending.wait(), references[1]()]

        self.assertEqual(ranks.run(2, work, status_port=0), [[6, None, None], [5, 6]])
