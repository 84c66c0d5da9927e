"""tersum-compare with real ranks: short trainings, what does not exist, and a second call that finds all done.

usage: compare.py SOURCE_ROOT FOLDER_OF_LIBTERSUM WORK_FOLDER
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import support


def compare(folder, *arguments):
    """What it prints."""
    command = [sys.executable, "-B", "-m", "tersum.compare", "--ranks", "2", "--seeds", "1", "--steps", "6", "--output", folder,
               "--report", folder / "report.html", *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=300).stdout


def main():
    support.prepare(sys.argv[1:4])
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        text = compare(folder, "preset:tiny", "topkk")
        assert text.count("did you mean 'topk'") == 2, text  # in both tasks
        results = json.loads((folder / "results.json").read_text())
        trained = [run for run in results["runs"] if "error" not in run]
        assert [(run["task"], run["spec"]) for run in trained] == [(task, spec) for task in ("digits", "text")
                                                                  for spec in ("none", "preset:tiny")]
        for dense, tiny in (trained[:2], trained[2:]):
            assert 0 < tiny["sent_bytes"] < 0.1 * dense["sent_bytes"], (dense, tiny)
            assert min(dense["compute_ms"], dense["exchange_ms"], dense["step_ms"]) > 0, dense
        losses = [loss for _, loss in trained[2]["progress"]]
        assert losses[-1] < losses[0] - 0.3, losses  # it learns
        assert "<svg" in (folder / "report.html").read_text()
        assert compare(folder, "preset:tiny", "topkk") == text
        assert json.loads((folder / "results.json").read_text()) == results

        # Seeds may differ by more than compressors: each training is held against the dense one of its own seed.
        results["runs"] += [{**run, "seed": 2, "progress": [[step, 2 * result] for step, result in run["progress"]]} for run in trained]
        (folder / "results.json").write_text(json.dumps(results))
        rows = [line for line in compare(folder, "preset:tiny", "--seeds", "2").splitlines() if line.startswith("| `none`")]
        assert len(rows) == 2 and not any("–" in row for row in rows), rows

        text = compare(folder / "sync", "--sync", "asp:steps=2,aspp", "--gbit", "10", "--slow", "2", "--step-ms", "1")
        assert "did you mean 'asp'" in text and "| `asp:steps=2` |" in text, text
        asynchronous = [run for run in json.loads((folder / "sync/results.json").read_text())["runs"] if run["spec"] == "asp:steps=2"]
        assert len(asynchronous) == 2 and all(run["sent_bytes"] > 0 < run["pace"] for run in asynchronous), asynchronous


if __name__ == "__main__":
    main()
