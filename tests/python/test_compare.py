"""What tersum-compare makes of results; tests/torch/backend/compare.py has the whole command."""

import re
import unittest
import xml.dom.minidom

from tersum.compare import _charts, _meetings, _page, _summary, parse


def run(spec, seed, curve, **numbers):
    return {"task": "digits", "spec": spec, "seed": seed, "progress": curve, "step_ms": 9.0, "compute_ms": 5.0, "exchange_ms": 5.0,
            "sent_bytes": 1e6, **numbers}


RESULTS = {"settings": {"ranks": 4, "cores": 2}, "runs": [
    run("none", 1, [[100, 4.0], [200, 2.0]]),
    run("none", 2, [[100, 2.5], [200, 1.0]]),
    run("topk|qint+ef", 1, [[100, 2.4], [200, 2.3]], sent_bytes=1e4, exchange_ms=15.0),
    run("topk|qint+ef", 2, [[100, 3.0], [200, 1.4]], sent_bytes=1e4, exchange_ms=15.0),
    run("sign", 1, [[100, 3.0], [200, 1.9]]),
    run("sign", 2, [[100, 3.0], [200, 1.7]]),
    run("randomk", 1, [[100, None]]),
    run("randomk", 2, [[100, 90.0], [200, 90.0]]),
    {"task": "digits", "spec": "typo", "seed": 1, "error": "there is no method 'typo'"}]}


class Summary(unittest.TestCase):
    def setUp(self):
        self.summary = _summary.Summary("digits", RESULTS)
        self.rows = {row.spec: row for row in self.summary.rows}

    def test_as_good_as_dense_is_within_half_a_point_of_the_same_seed(self):
        steps = {spec: row.steps_to_dense for spec, row in self.rows.items()}
        self.assertEqual(steps, {"none": 200, "topk|qint+ef": 150, "sign": None, "randomk": None, "typo": None})

    def test_time_is_computation_compression_and_bytes(self):
        dense, sparse = self.rows["none"], self.rows["topk|qint+ef"]
        self.assertAlmostEqual(self.summary.seconds_to_dense(dense, 1), 200 * (0.010 + 0.008))
        self.assertAlmostEqual(self.summary.seconds_to_dense(sparse, 1), 150 * (0.020 + 0.00008))
        self.assertEqual([row.spec for row in self.summary.best()], ["none", "topk|qint+ef"])

    def test_tables_say_what_happened(self):
        text = _summary.markdown([self.summary])
        for words in ("| `none` | 98.50 % ± 0.5 | +0.00 | 200 | 1,000 kB | 9 ms |", "`topk\\|qint+ef`", "| `randomk` | diverges |",
                      "there is no method 'typo'"):
            self.assertIn(words, text)
        lengths = {line.replace("\\|", "").count("|") for line in text.splitlines() if line.startswith("|")}
        self.assertEqual(len(lengths), 1)

    @unittest.skipUnless(_charts.can_draw(), "needs matplotlib")
    def test_the_page_needs_nothing_else(self):
        page = _page.page([self.summary])
        body = page.partition("</head>")[2].removesuffix("</html>\n")
        xml.dom.minidom.parseString(body)
        self.assertEqual(body.count("<svg"), 3)
        for target in re.findall('href="(.*?)"', page):  # marks are defined once in a picture
            self.assertIn(f'id="{target.removeprefix("#")}"', page)
        self.assertNotIn("src=", page)

    def test_without_a_dense_result_there_is_nothing_to_compare(self):
        runs = [run("none", 1, [[100, None]])]
        with self.assertRaisesRegex(_summary.Failure, "dense training diverges"):
            _summary.Summary("digits", {**RESULTS, "runs": runs})


def meeting(spec, gbit, slow, curve, pace=100.0, **others):
    return {"spec": spec, "gbit": gbit, "slow": slow, "turns": False, "step_ms": 20, "progress": curve, "pace": pace,
            "sent_bytes": 2e5, "late": 0.0, **others}


class Meetings(unittest.TestCase):
    def setUp(self):
        self.summary = _meetings.Summary({"settings": {"ranks": 4, "cores": 2}, "runs": [
            meeting("bsp", 1, 1, [[1, 9.0], [2, 5.0]]), meeting("bsp", 1, 4, [[1, 9.0], [8, 5.0]], pace=25.0),
            meeting("asp", 1, 1, [[1, 6.0], [2, 4.0]]), meeting("asp", 1, 4, [[1, 7.0], [2, 7.0]], pace=80.0),
            meeting("aspp", 1, 1, [], error="there is no method 'aspp'")]})

    def test_a_comma_stands_between_methods_and_between_parameters(self):
        self.assertEqual(_meetings.methods_of("asp, streaming-diloco:steps=20,fragments=2,local:steps=4|qint:bits=4+ef"),
                         ["bsp", "asp", "streaming-diloco:steps=20,fragments=2", "local:steps=4|qint:bits=4+ef"])

    def test_time_counts_until_a_model_is_nearly_as_good_as_that_of_bsp(self):
        self.assertEqual([self.summary.seconds("asp", 1, slow) for slow in (1, 4)], [1, None])

    def test_tables_and_pages_say_what_happened(self):
        text = _summary.markdown([self.summary])
        for words in ("| `bsp` | 95.00 % | 200 kB | 25 % | 2 s | 8 s |", "| `asp` | 96.00 % | 200 kB | 80 % | 1 s | – |",
                      "there is no method 'aspp'"):
            self.assertIn(words, text)
        self.assertEqual(_page.page([self.summary]).count("<svg"), 2 if _charts.can_draw() else 0)

    def test_each_method_is_trained_on_each_network_with_and_without_a_slow_rank(self):
        options = parse(["--sync", "asp", "--gbit", "1", "10", "--seeds", "1"])
        runs = _meetings.trainings(options)
        self.assertEqual(len(runs), 2 * 2 * 2)
        self.assertEqual({run["spec"] for run in runs}, {"bsp", "asp"})


class Arguments(unittest.TestCase):
    def test_quick_sets_only_what_was_not_given(self):
        options = parse(["--quick", "--seeds", "2"])
        self.assertEqual((options.ranks, options.seeds, options.steps), (2, 2, 150))
        self.assertEqual(parse([]).seeds, 3)


if __name__ == "__main__":
    unittest.main()
