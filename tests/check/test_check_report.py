"""What tersum-check reports for given events, times and variables."""

import io
import os
import queue
import re
import signal
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.check import _machine, _parser, _parts, _supervisor, _verdict, main
from tersum.torch import _trial


@pytest.mark.parametrize(
    ("arguments", "size", "words"),
    [
        ("--limit=0", "1", "expected a positive number"),
        ("--steps=inf", "1", "expected a positive number"),
        ("--compute-ms=nan", "1", "expected a positive number"),
        ("--limit=0.5", "1", "at least two ranks"),
        ("", "two", "at least two ranks"),
    ],
)
def test_wrong_options_and_a_single_rank_are_refused(arguments, size, words, monkeypatch, capsys):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", size)
    with pytest.raises(SystemExit):
        main(arguments.split())
    assert words in capsys.readouterr().err


@pytest.mark.parametrize("name", ["A_SECRET", "TICKETS", "HF_TOKEN", "PASSWORD", "API_KEY"])
def test_secrets_of_six_characters_or_more_are_masked(name, monkeypatch):
    monkeypatch.setenv("MONKEY", "public")
    for value, shown in ("qwxyz1", "***"), ("qwxyz", "qwxyz"):
        monkeypatch.setenv(name, value)
        assert _supervisor.without_secrets(f"{value} public {value}") == f"{shown} public {shown}"


def reported(capsys, rank, events, limit=60):
    """Returns the printed lines without their times, the exit status, and the child's signals."""
    waiting, signals, report = queue.SimpleQueue(), [], _supervisor._Report(rank)
    for event in events:
        waiting.put(event)

    def send_signal(number):
        signals.append(number)
        for event in {"frame": "in join"}, PASSED, {"gone": True}:
            waiting.put(event)

    child = SimpleNamespace(wait=lambda: -11, send_signal=send_signal)
    _supervisor._follow(child, waiting, report, limit)
    status = report.close()
    return re.sub(r" \(\d+ s\)", "", capsys.readouterr().out).splitlines(), status, signals


PASSED = {"failure": "", "is_last": False}


def test_rank_0_prints_all_parts_and_the_others_only_their_failures(capsys, monkeypatch):
    monkeypatch.setenv("A_SECRET", "qwxyz1")
    events = [{"begin": "bits"}, {"line": "one"}, PASSED, {"begin": "train"}, {"line": "qwxyz1"}]
    events += [{**PASSED, "failure": "bad"}, {"begin": "leave"}, {**PASSED, "is_last": True}]
    lines = ["bits: passed", "    one", "train: FAILED on rank 0: bad", "    ***", "leave: passed"]
    assert reported(capsys, "0", events) == ([*lines, "tersum-check: 2 passed, 1 failed"], 1, [])
    assert reported(capsys, "3", events) == (["train: FAILED on rank 3: bad", "    ***"], 1, [])
    assert reported(capsys, "3", events[-2:]) == ([], 0, [])


def test_a_crash_is_reported_with_its_status_and_twelve_lines_of_its_stack(capsys):
    pipe = io.StringIO('{"begin": "link"}\n\n' + "".join(f"  frame {i}\n" for i in range(20)))
    events = queue.SimpleQueue()
    _supervisor._read(pipe, events)
    lines, status, _ = reported(capsys, "1", [events.get() for _ in range(events.qsize())])
    assert lines[0] == "link: FAILED on rank 1: the process exited with status -11"
    assert lines[1:] == [f"    frame {i}" for i in range(12)] and status == 1


def test_a_part_that_is_stopped_or_too_slow_fails_even_if_it_ends_afterwards(capsys):
    for more, limit, why in (
        ([{"stop": "why"}], 60, "why"),
        ([], 0, "timed out after 0 s (--limit)"),
    ):
        lines = [f"join: FAILED on rank 1: {why}", "    in join"]
        events = [{"begin": "join"}, *more]
        assert reported(capsys, "1", events, limit) == (lines, 1, [signal.SIGUSR1])


def exact(*times):
    return [_verdict.Measured(one, one, one) for one in times]


def test_a_step_is_the_forward_pass_the_longer_of_the_rest_and_a_layer_of_the_shorter():
    assert _verdict.step_ms(360, 48) == pytest.approx(120 + 240 + 2)
    assert _verdict.step_ms(360, 1000) == pytest.approx(120 + 1000 + 10)
    assert _verdict.verdict("sign", "gloo", 2.5e6, 360, exact(1000, 48)) == (
        "sign pays here: with 2.5 million parameters and 360 ms of computing, a step would take "
        "about 362 ms, against 1130 ms with gloo."
    )
    for dense, answer in (104, "sign does not pay"), (106, "sign pays"):
        assert _verdict.verdict("sign", "gloo", 1, 0, exact(dense, 100)).startswith(answer)
    assert "fewer bits than 2 " in _verdict.widths(0, dict(zip((4, 2, 1), exact(106, 104, 100))))


def test_other_widths_are_timed_only_for_lean():
    expected = dict.fromkeys(["preset:lean", "preset:tune", " lean", "lean:bits=2"], (4, 2, 1))
    for spec, widths in {**expected, "lean+ef": (), "preset:small": ()}.items():
        assert _parts.Job(SimpleNamespace(compressor=spec))._widths() == widths, spec
    with pytest.raises(_machine.CheckError, match="no estimate without the times"):
        list(_parts.Job(SimpleNamespace(compressor="lean")).gain())


def report_of(spec, rounds, *words):
    """Returns the lines of link and gain, and the specs of each trial, for times in ms."""
    options = _parser().parse_args([f"--compressor={spec}", "--parameters=1e6", *words])
    check, tried = _parts.Job(options), []

    def trial(shape):
        tried.append(shape.specs)
        ways = _trial.REDUCE, "none", *shape.specs
        times = {way: rounds[way][(len(tried) - 1) % len(rounds[way])] for way in ways}
        return SimpleNamespace(seconds={way: ms / 1e3 / 4e6 for way, ms in times.items()})

    check._backend_name, check._hosts = "gloo", [[0], [1]]
    check._tersum, check._all_gather = SimpleNamespace(size=lambda: 2), lambda own: [own, own]
    check._try, check._compare_flows = trial, lambda: ""
    return "\n".join([*check.link(), *check.gain()]), tried


QUIET = {
    _trial.REDUCE: [8000, 8100],
    "none": [7900],
    "lean:bits=4": [1200, 1210],
    "lean:bits=3": [900],
    "lean:bits=2": [600, 610],
    "lean:bits=1": [650, 660],
}


@pytest.mark.parametrize(
    ("spec", "bits"),
    [
        *((spec, "421") for spec in ("preset:lean", "lean", " Lean : bits = 4", "PRESET:Lean")),
        ("preset:tune", "241"),
        ("lean:bits=3", "3421"),
        (" None", ""),
    ],
)
def test_each_compressor_is_timed_once_in_a_round_however_it_is_spelled(spec, bits):
    report, tried = report_of(spec, QUIET)
    assert tried == [tuple(f"lean:bits={n}" for n in bits)] * 5
    assert report.count("ms with Tersum") == (2 if bits else 1)
    if bits[:1] not in ("", "3"):
        step = re.search(r"would take about (\d+) ms, against", report)[1]
        assert f"{step} ms with lean:bits={bits[0]}" in report


def test_differences_beyond_the_noise_get_advice():
    report, _ = report_of("preset:lean", QUIET)
    assert "fewer bits than 2 would gain little" in report and "within the noise" not in report
    assert "would compress this model" in report and "preset:lean pays here" in report


def test_widths_within_the_noise_get_no_advice_but_a_clear_gain_does():
    noisy = {"lean:bits=4": [672, 1403], "lean:bits=2": [1183, 707], "lean:bits=1": [500, 900]}
    report, _ = report_of("preset:lean", {**QUIET, **noisy})
    assert "which width is best lies within the noise" in report and "fewer bits" not in report
    assert "(rounds: 672.0 to 1403.0 ms)" in report and "preset:lean pays here" in report


@pytest.mark.parametrize("backend", [[900, 2000, 2000], [2000, 900, 900]])
def test_a_gain_within_the_noise_gets_no_verdict(backend):
    report, _ = report_of("preset:lean", {**QUIET, _trial.REDUCE: backend, "none": [2000]})
    assert "the gain of preset:lean lies within the noise" in report and " pay" not in report
    assert "would decide by chance" in report


def test_a_single_round_gets_no_advice():
    report, tried = report_of("preset:lean", QUIET, "--limit=1e-12")
    assert len(tried) == 1 and "raise --limit" in report
    assert report.count("within the noise") == 3 and not re.search(r"\b(nan|inf)\b", report)


def described(rank):
    shown = {"NCCL_DEBUG": "WARN", "UCX_TLS": "tcp", "TERSUM_THREADS": "0"}
    masked = ["NCCL_COMM_ID", "NCCL_HOSTID", "GLOO_AN_ADDR", "TERSUM_JOB"]
    os.environ.update(shown, **dict.fromkeys([*masked, "UNRELATED"], "private"))
    lines = list(_machine.describe())
    if rank.rank == 0:
        assert set(lines) > {*map("=".join, shown.items()), *(f"{name}=***" for name in masked)}
    assert "=private" not in "".join(lines) and bool(lines) == (rank.rank == 0)


def checked(rank):
    check = _parts.Job(_parser().parse_args(["--device=cpu", "--compressor=bf16", "--steps=1.5"]))
    joined = list(check.join())
    assert joined[0] == "3 ranks, hosts: 2, backend gloo" and joined[1].startswith("3 x cpu, ")
    check._raise_if_any([])
    with pytest.raises(_machine.CheckError, match=r"^a of 1, on rank 1 \(problems: 3\)$"):
        check._raise_if_any([f"{name} of {rank.rank}" for name in "ab"[: rank.rank]])
    first, dense, compressed = check.train()
    loss = float(re.fullmatch(r"loss (\S+) at first; after 2 steps:", first)[1])
    assert 4 < loss < 5.5  # Guessing among about 100 letters has a loss of 4.6.
    assert float(dense.split()[0]) < loss and compressed.endswith("a ring's bytes between hosts")
    assert not list(check.leave()) and not dist.is_initialized()
    described(rank)


@pytest.mark.long
def test_it_counts_hosts_averages_losses_names_the_first_problem_and_masks_variables():
    run_ranks(checked, hosts="aab", backend=None)
