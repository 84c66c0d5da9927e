"""The program owns its output: TERSUM_AUTO's lines never end it, and begin at column 0."""

import builtins
import gzip
import io
import logging
import os
import subprocess
import sys
import types

import pytest
from tersum import _output
from unchanged import LEAN, TAKEN, run, train, wrapped

pytestmark = pytest.mark.long

PROGRAM = """
import logging, os, runpy, signal, sys
DEFAULT = signal.SIG_DFL
{}
output = runpy.run_path({!r})
output["write"]("tersum: a line")
output["warn"]("tersum: a warning")
output["Log"]().warning("tersum: a %s", "record")
"""
LINES = "tersum: a line", "tersum: a warning", "tersum: a record"


def python(setup, **options):
    command = [sys.executable, "-I", "-S", "-Werror", "-c", PROGRAM.format(setup, _output.__file__)]
    return subprocess.run(command, env={"TERSUM_AUTO": LEAN}, text=True, timeout=60, **options)


@pytest.mark.everyday
@pytest.mark.parametrize(
    "setup",
    [
        "os.dup2(os.open('/dev/full', os.O_WRONLY), 2)",
        "sys.stderr = open('/dev/full', 'w')",
        "sys.stderr = None",
        "sys.stderr.close()",
        "r, w = os.pipe(); os.close(r); os.dup2(w, 2); signal.signal(signal.SIGPIPE, DEFAULT)",
        "h = logging.Handler(); logging.root.addHandler(h)",  # Its emit() raises.
    ],
)
def test_a_line_that_cannot_be_written_does_not_change_the_exit_status(setup):
    assert python(setup).returncode == 0


@pytest.mark.parametrize("before", ["", "done\n", "\r 10%|#  "])
def test_in_a_file_only_an_unfinished_line_is_ended(tmp_path, before):
    with open(tmp_path / "log", "w") as log:
        python(f"sys.stderr.write({before!r})", stderr=log)
    expected = [before.rstrip("\n")] * bool(before) + [*LINES, ""]
    assert (tmp_path / "log").read_bytes().decode().split("\n") == expected


def test_if_the_programs_log_fails_the_lines_go_to_the_first_stderr():
    said = python("sys.stderr = open('/dev/full', 'w')", stderr=subprocess.PIPE).stderr
    assert set(LINES) < set(said.split("\n"))


def test_in_a_pipe_each_line_begins_behind_any_bar():
    said = python("sys.stderr.write('10%|#  ')", stderr=subprocess.PIPE).stderr
    assert set(LINES) < set(said.split("\n"))


def test_a_stream_of_the_program_gets_the_text_itself(monkeypatch, tmp_path):
    with gzip.open(tmp_path / "log", "wt") as log:  # It has a descriptor, but changes the text.
        monkeypatch.setattr(sys, "stderr", log)
        _output.write("a")
    assert gzip.decompress((tmp_path / "log").read_bytes()) == b"a\n"
    bars = types.SimpleNamespace(tqdm=types.SimpleNamespace(_instances=[object()]))
    monkeypatch.setitem(sys.modules, "tqdm.std", bars)
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    _output.write("b")
    assert sys.stderr.getvalue() == "\nb\n"


def with_other_output(rank):
    builtins.print = logging.getLogger("train").info
    sys.stderr = types.SimpleNamespace(write=lambda text: os.write(2, text.encode()))
    train(wrapped("ddp"))
    sys.stderr = sys.__stderr__


def test_a_job_that_has_replaced_print_and_stderr_is_taken_over():
    assert TAKEN in run(with_other_output, auto=LEAN).said
