"""Hostfiles and -H, as people type and save them. tests/cluster has the jobs through an sshd."""

import os
import subprocess
from pathlib import Path

import pytest

RUN = Path(os.environ["BUILD_UNDER_TEST"]) / "src/tools/tersum-run"


def run(ranks, *options, **more):
    command = [RUN, "-n", str(ranks), *options, "--", "echo", "started"]
    return subprocess.run(command, capture_output=True, encoding="utf-8", timeout=120, **more)


def refusal(ranks, *options, **more):
    done = run(ranks, *options, **more)
    assert (done.returncode, done.stdout) == (2, "") and len(done.stderr) < 1000
    return done.stderr


@pytest.fixture
def hostfile(tmp_path):
    def write(content):
        (tmp_path / "hosts").write_bytes(content.encode() if isinstance(content, str) else content)
        return f"--hostfile={tmp_path}/hosts"

    return write


@pytest.mark.parametrize(
    "text",
    [
        "\ufefflocalhost slots=2\r\n127.0.0.1\r\n\x1a",
        "# Büro\rlocalhost:2 # two\r\ufeff127.0.0.1:1",
        "\u00a0localhost\u00a0slots=3\u00a0\n\u00a0\n",
        "localhost max_slots=3",
        "localhost\tmax-slots=2\nlocalhost slots_max=1",
        "localhost Slots = 3 max_slots=8",
        "localhost count=1\nlocalhost cpu=1\nlocalhost slots=0\n[::1]",
        "::1 slots=3",
        "// rack 1, left\nlocalhost slots=2//two\nlocalhost // slots=7",
        "/* away:\r\nnode9 slots=4 **/ localhost slots=2 /**/ localhost /*/ node8 */",
        "localhost:1 # /* a\nlocalhost:1 // /* b\n/* # */ localhost:1 /* // */",
    ],
)
def test_a_hostfile_gives_its_slots_however_it_is_saved(hostfile, text):
    assert run(3, hostfile(text)).stdout.count("started") == 3
    assert "slots for 3." in refusal(4, hostfile(text))


@pytest.mark.parametrize(
    ("entry", "cause"),
    [
        ("localhost 4", "'4' is none of the words"),
        ("localhost slot=4", "'slot' is none of the words"),
        ("localhost slots=2 gpu", "'gpu' is none of the words"),
        ("localhost slots", "'' is no number of slots"),
        ("localhost slots=2.5", "'2.5' is no number of slots"),
        ("localhost:99999999999", "is no number of slots"),
        ("localhost:1 slots=2", "its slots twice"),
        ("localhost slots=4 max_slots=2", "more slots than max_slots"),
        ("localhost port=22", "--ssh-port"),
        ("::1:2", "in brackets"),
        ("^localhost", "'^' excludes no host here"),
        ("+n0", "in place of its relative position"),
        ("slots=2", "'slots=2' is no host name"),
        ("local\u2013host", "is no host name"),
        ("-me@localhost", "'-me' is no user name"),
        pytest.param("a" * 50_000, "aaa...' is no host name", id="long"),
    ],
)
def test_an_entry_that_could_be_misread_is_refused(hostfile, entry, cause):
    assert cause in refusal(9, f"--hosts={entry}")
    message = refusal(9, hostfile(f"localhost\r\n\r\n{entry}\r\n"))
    assert "hosts, line 3: " in message and cause in message


def test_errors_name_their_line_behind_comments(hostfile):
    assert "line 4: 'localhost 4'" in refusal(1, hostfile("// a\n/* b\n\n*/ localhost 4\n"))
    assert "line 2: no '*/' ends this comment" in refusal(1, hostfile("localhost\n/* a\nb\n"))


def test_a_list_may_have_blanks_users_and_addresses():
    hosts = "me@[::1]:2, me@localhost:1,\u00a0localhost username=me max_slots=4,\r"
    assert "slots for 7." in refusal(8, "-H", hosts)


def test_a_comment_may_have_letters_from_windows(hostfile):
    text = "# Z\u00fcrich \u00e4\r\nlocalhost slots=2 /* caf\u00e9*/\r\n"
    assert "slots for 2." in refusal(3, hostfile(text.encode("cp1252")))


def test_what_is_no_hostfile_is_refused_with_the_cause(hostfile, tmp_path):
    assert "such as UTF-16" in refusal(1, hostfile("localhost\r\n".encode("utf-16")))
    assert "is no host name" in refusal(1, hostfile(b"local\xfchost\n"))
    assert "give each host a line" in refusal(1, hostfile("localhost:2,localhost:2\n"))
    assert "names no host" in refusal(1, hostfile("# none\n"))
    assert "Is a directory" in refusal(1, f"--hostfile={tmp_path}")
    assert "line 1: is longer than the limit of 64 KiB" in refusal(1, hostfile("a" * 70_000))
    assert "limit of 1 MiB" in refusal(1, hostfile("localhost\n" * 110_000))
    assert "limit of 1 MiB" in refusal(1, "--hostfile=/dev/zero")


def test_a_hostfile_may_be_a_pipe():
    assert run(2, "--hostfile=/dev/stdin", input="localhost:2\n").stdout.count("started") == 2
