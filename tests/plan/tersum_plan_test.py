"""tersum-plan as a command.

usage: tersum_plan_test.py TERSUM_PLAN TERSUM_RUN
"""

import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from xml.etree import ElementTree

TERSUM_PLAN, TERSUM_RUN = sys.argv[1:3]
# 200 MB in two gradients that are made after 20 and 40 ms; the forward pass takes 20 ms.
TRACE = "name,numel,gap_us\nlast,25000000,20000\nfirst,25000000,20000\n"


def run(*command, **settings):
    """The finished process."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith("TERSUM_")}
    return subprocess.run([str(word) for word in command], env={**environment, **settings}, capture_output=True,
                          text=True, timeout=200, check=False)


class Plan(unittest.TestCase):
    """What it prints."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        self.trace = self.folder / "trace.csv"
        self.trace.write_text(TRACE, encoding="utf-8")

    def test_a_given_network_follows_the_formulas(self):
        # 2 ranks at 8 Gbit/s: 1 ns a byte, so 100 ms for each gradient.
        process = run(TERSUM_PLAN, self.trace, "--ranks", 2, "--gbit", 8, "--start-up-us", 1000, "--gpu", "--json",
                      "-c", "fp16", "--svg", self.folder / "plan.svg")
        self.assertEqual(process.returncode, 0, process.stderr)
        plan = json.loads(process.stdout)
        dense, half = plan["compressors"]
        self.assertEqual([dense["compressor"], half["compressor"]], ["none", "fp16"])
        step = {name: row["step_ms"] for name, row in dense["schedules"].items()}
        self.assertAlmostEqual(plan["compute_ms"], 60)
        self.assertAlmostEqual(step["sequential"], 60 + 1 + 200, delta=0.3)
        self.assertAlmostEqual(step["wfbp"], 20 + 2 + 200 + 20, delta=0.3)
        self.assertAlmostEqual(dense["bound_ms"], 20 + 200 + 10, delta=0.3)
        self.assertAlmostEqual(half["schedules"]["wfbp"]["step_ms"], 20 + 2 + 100 + 20, delta=0.3)
        self.assertEqual(plan["advice"]["compressor"], "fp16")
        self.assertIn("TERSUM_COMPRESSOR=fp16", plan["advice"]["settings"])
        ElementTree.parse(self.folder / "plan.svg")

    def test_ranks_measure_their_own_network(self):
        process = run(TERSUM_RUN, "-n", 2, "--no-prefix", "--", TERSUM_PLAN, self.trace, "-c", "qint:bits=4+ef", "--schedules")
        self.assertEqual(process.returncode, 0, process.stderr)
        self.assertIn("# 2 ranks at a measured", process.stdout)
        self.assertIn("tersum by layer", process.stdout)

    def test_each_compressor_is_replayed(self):
        process = run(TERSUM_RUN, "-n", 2, "--no-prefix", "--", TERSUM_PLAN, self.trace, "-c", "fp16;sign+ef", "--replay", "--json")
        self.assertEqual(process.returncode, 0, process.stderr)
        found = json.loads(process.stdout)["compressors"]
        self.assertEqual([one["compressor"] for one in found], ["none", "fp16", "sign+ef"])
        for one in found:
            self.assertGreater(min(one["replayed_ms"].values()), 0)

    def test_errors_name_the_remedy(self):
        for command, text in ((["no-such-file.csv", "--gbit", 1], "cannot read no-such-file.csv"),
                              ([self.trace], "pass --ranks and --gbit"),
                              (["-c", "topkk", self.trace, "--gbit", 1], "topk")):
            process = run(TERSUM_PLAN, *command)
            self.assertEqual(process.returncode, 1)
            self.assertIn(text, process.stderr)
        self.assertIn("nan is not a number", run(TERSUM_PLAN, self.trace, "--gbit", "nan").stderr)


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
