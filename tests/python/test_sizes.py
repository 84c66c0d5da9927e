"""The library says what it would take, without a GPU or a connection."""

import ctypes
import os
import unittest
from unittest import mock

from tersum._exchange.sizes import Load, host_id, sizes_of
from tersum._library import InvalidArgument, call

MIB = 1 << 20


class Sizes(unittest.TestCase):
    def test_the_first_rank_of_the_smallest_host_has_the_largest_share(self):
        """Its host has two ranks, which divide the eight parts."""
        sizes = sizes_of(Load((3, 3, 2), weight_bytes=8000))
        self.assertEqual((sizes.share_bytes, sizes.exchange_bytes), (4000, 0))

    def test_one_host_keeps_no_share_and_has_larger_slices(self):
        one, two = (sizes_of(Load(hosts, weight_bytes=8000)) for hosts in ((4,), (2, 2)))
        self.assertEqual(
            (one.share_bytes, one.slice_bytes, two.slice_bytes), (0, 32 * MIB, 16 * MIB)
        )

    def test_smaller_slices_shrink_the_rounds_and_all_buffers(self):
        load = Load((8,) * 16, 0, 0, "preset:lean", 1 << 35, 1 << 36, 80, True, False, 1 << 36)
        usual = sizes_of(load._replace(ranks_on_hosts=(8, 8)))
        small = sizes_of(
            load._replace(ranks_on_hosts=(8, 8), slice_bytes=4 * MIB, credit_bytes=MIB)
        )
        self.assertEqual(small.round_bytes, 4 * MIB)
        self.assertLess(small.exchange_bytes, usual.exchange_bytes / 3)
        self.assertLess(small.delta_bytes, usual.delta_bytes / 3)
        self.assertEqual(sizes_of(load).share_bytes, 1 << 33)

    def test_a_load_that_cannot_be_is_refused(self):
        for load, words in (
            (Load(()), "one host or more"),
            (Load((2, 0)), "a rank or more on each"),
            (Load((1 << 30, 1 << 30)), "at most 1048576 ranks"),
            (Load((1, 1), compressor="leen"), "leen"),
        ):
            with self.assertRaisesRegex(InvalidArgument, words):
                sizes_of(load)
        empty = (ctypes.c_uint64 * 16)()
        with self.assertRaisesRegex(InvalidArgument, "load.size is 0"):
            call("sizes_of", empty, empty)

    def test_a_host_follows_the_settings_and_ignores_wrong_ones(self):
        with mock.patch.dict(os.environ, TERSUM_HOST_ID="", TERSUM_EMULATE="", TERSUM_TYPO="1"):
            self.assertEqual(host_id(0), host_id(1))
            os.environ["TERSUM_EMULATE"] = "1gbit"
            self.assertNotEqual(host_id(0), host_id(1))
            os.environ["TERSUM_HOST_ID"] = "rack 7"
            self.assertEqual(host_id(1), "rack 7")
