"""Tests of scripts/plot_results.py on small results.

usage: plot_test.py ROOT [unittest arguments]
"""

import importlib.util
import json
import subprocess
import sys
import tempfile
import unittest
import xml.etree.ElementTree as xml
from pathlib import Path

ROOT = Path(sys.argv.pop(1)).resolve()

SIZES = [1 << 10, 1 << 16, 1 << 20]


def compressed():
    """As tersum-perf --compressor writes it."""
    return perf() | {"compressor": "qint:bits=4+ef",
                     "results": [{"size_bytes": size, "time_us": 12.0, "ratio": 7.5} for size in SIZES]}


def compressors(**more):
    """As compressors_cuda writes it."""
    row = {"spec": "topk+ef", "count": 1 << 28, "payload_bytes": 5, "encode_us": 1200.0, "encode_floor_us": 800.0,
           "decode_us": 400.0, "decode_floor_us": 300.0, "decode_add_us": 150.0, "decode_add_floor_us": 100.0}
    return {"tool": "compressors_cuda", "device": "Card", "rows": [dict(row, count=1 << 20), {**row, **more}]}


def components():
    """As tersum-bench writes it."""
    rows = [{"name": "memory/copy/fp32", "us": 500.0, "noise": 0.01, "copies": 1.0}]
    rows += [{"name": f"compressors/{operation}/{spec}", "us": us, "noise": 0.02, "copies": us / 500}
             for operation, us in (("encode", 1500.0), ("decode", 250.0)) for spec in ("topk", "topk+ef")]
    rows.append({"name": "scheduler/grant/64 waiting", "us": 0.025, "noise": 0.02})
    return {"tool": "tersum-bench", "machine": "Processor, 2 cores", "load": [0.5], "rounds": 9,
            "gradient_bytes": 4 << 20, "rows": rows}


def perf(wrong=0):
    """As tersum-perf writes it."""
    measured = {"time_us": 5.0, "nccl": {"time_us": 12.5, "ratio": 2.5, "wrong": 0}}
    return {"tool": "tersum-perf", "collective": "all_reduce", "ranks": 2, "transport": "auto", "dtype": "fp32",
            "device": "Card", "compressor": "", "nccl": {"version": "2.28.9"}, "out_of_bounds_values": wrong,
            "results": [{"size_bytes": size, "out_of_place": measured, "in_place": None} for size in SIZES]}


@unittest.skipUnless(importlib.util.find_spec("matplotlib"), "needs matplotlib")
class Plots(unittest.TestCase):
    """Every result becomes a section of the summary and well-formed pictures."""

    def run_script(self, **documents):
        """(exit status, summary, {name: SVG}, stderr) of the script on these documents."""
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            (folder / "machine.txt").write_text("2026-11-28\nCard, 580.1\nCard, 580.1\n", encoding="utf-8")
            for stem, document in documents.items():
                text = document if isinstance(document, str) else json.dumps(document)
                (folder / f"{stem}.json").write_text(text, encoding="utf-8")
            process = subprocess.run([sys.executable, "-B", ROOT / "scripts/plot_results.py", folder], check=False,
                                     capture_output=True, text=True)
            pictures = {path.stem: path.read_text(encoding="utf-8") for path in folder.glob("plots/*.svg")}
            summary = folder / "summary.md"
            return process.returncode, summary.read_text(encoding="utf-8"), pictures, process.stderr

    def texts(self, picture):
        """What stands in an SVG, which must be well-formed."""
        return [node.text for node in xml.fromstring(picture).iter() if node.text and node.text.strip()]

    def test_all_results_are_shown(self):
        status, summary, pictures, errors = self.run_script(
            small=compressed(), compressors=compressors(), perf=perf(), tests={"tests": 3},
            shift=compressors(encode_slowest_us=1600.0, steps=23, missed=20) | {"shift": True})
        self.assertEqual((status, errors), (0, ""))
        self.assertEqual(set(pictures), {"compressors", "shift", "perf"})
        self.assertIn("2026-11-28, Card, 580.1", summary)
        self.assertIn("| `qint:bits=4+ef` | 12 (7.50) | 12 (7.50) | 12 (7.50) |", summary)
        self.assertIn("| `topk+ef` | 1200 (1.50) | 400 (1.33) | 150 (1.50) |\n", summary)
        self.assertIn("| `topk+ef` | 1200 (1.50) | 400 (1.33) | 150 (1.50) | 1600 (2.00) | 20 of 23 |", summary)
        self.assertIn("| out of place | 5 (2.50) | 5 (2.50) | 5 (2.50) |", summary)
        for name, picture in pictures.items():
            with self.subTest(picture=name):
                self.assertTrue(any("Card" in text for text in self.texts(picture)))
                self.assertIn(f"(plots/{name}.svg)", summary)
        self.assertIn("NCCL, out of place", self.texts(pictures["perf"]))
        for size in ("1K", "64K", "1M"):
            self.assertIn(size, self.texts(pictures["perf"]))

    def test_components_have_a_table_each_and_a_plot_where_copies_count(self):
        status, summary, pictures, errors = self.run_script(components=components())
        self.assertEqual((status, errors, set(pictures)), (0, "", {"compressors"}))
        self.assertIn("| `topk+ef` | 1500 (3) | 250 (0.5) |", summary)
        self.assertIn("| `64 waiting` | 0.025 |", summary)
        self.assertIn("a copy of one takes 500 µs", summary)

    def test_others_are_compared_with_the_best_of_them(self):
        times = {"tersum": 10.0, "gloo": 80.0, "mpich": 20.0}
        rows = [{"collective": "allreduce", "ranks": 2, "name": name, "bytes": size, "us": us}
                for name, us in times.items() for size in (64, 65536)]
        status, summary, pictures, errors = self.run_script(
            compare={"tool": "compare", "network": "1gbit", "cores": 2, "load": 0.5, "rows": rows})
        self.assertEqual((status, errors, set(pictures)), (0, "", {"compare_2"}))
        self.assertIn("Collectives between 2 hosts with links of 1gbit", summary)
        self.assertIn("| allreduce, mpich | 20 | 20 |", summary)
        lines = [group for group in xml.fromstring(pictures["compare_2"]).iter() if group.get("id", "").startswith("series-")]
        heights = [point.get("y") for line in lines for point in line.iterfind(".//{*}use")]
        self.assertEqual(len(heights), 2)  # of Tersum alone: twice as fast as MPICH
        self.assertEqual(heights[0], heights[1])

    def test_wrong_results_are_named(self):
        status, summary, _, errors = self.run_script(bad=perf(wrong=4))
        self.assertEqual(status, 1)
        self.assertIn("bad: 4 wrong values", errors)
        self.assertIn("bad: 4 wrong values", summary)

    def test_files_that_cannot_be_read_are_named(self):
        broken = compressed()
        del broken["results"][0]["time_us"]
        status, _, _, errors = self.run_script(cut='{"tool": ', broken=broken, empty={"tool": "tersum-perf"})
        self.assertEqual(status, 1)
        for name in ("cut.json", "broken.json", "empty.json"):
            self.assertIn(name, errors)

    def test_a_folder_is_needed(self):
        process = subprocess.run([sys.executable, ROOT / "scripts/plot_results.py"], check=False, capture_output=True,
                                 text=True)
        self.assertEqual(process.returncode, 1)
        self.assertIn("usage", process.stderr)


if __name__ == "__main__":
    unittest.main()
