"""Checkpoints whose buckets ended at each bias go on in today's larger buckets.

stored/biases/e172c16a.zip has what `programs/biases.cpp save` wrote with 1.6, for each of HOSTS.
"""

import zipfile

import pytest
from compatibility_support import BUILD, HERE, run

BIASES = BUILD / "tests/compatibility/compatibility_biases"
HOSTS = ["aaa", "abab", "aabab"]  # ranks keep the residuals; equal hosts do; unequal hosts do
SLICES_THEN = 14


@pytest.mark.parametrize("hosts", HOSTS)
def test_a_run_has_the_results_and_the_state_that_it_had_in_more_slices(tmp_path, hosts):
    stored = tmp_path / "stored"
    with zipfile.ZipFile(HERE / "stored/biases/e172c16a.zip") as archive:
        archive.extractall(stored)
    done = run(BIASES, "resume", hosts, stored, ranks=len(hosts), cwd=tmp_path)
    slices = [int(line.split()[-2]) for line in done.stdout.splitlines() if line.endswith("slices")]
    assert slices and max(slices) < SLICES_THEN
    # The last line is that of lean, whose codec has changed. It must match an uninterrupted run.
    whole = tmp_path / "whole"
    whole.mkdir()
    run(BIASES, "save", hosts, whole, ranks=len(hosts), cwd=whole)
    for name in (f"{hosts}.{rank}.next" for rank in range(len(hosts))):
        found, then, now = ((f / name).read_text().splitlines() for f in (tmp_path, stored, whole))
        assert found == then[:-1] + now[-1:]
