"""Sends SIGTERM to a training at random moments, and checks its save, its exit and its resume.

    python tests/preemption.py --moments 200 --seed 1

That spreads the moments over DDP, FSDP2 and ZeRO 2 with preset:lean and preset:small. It fails if
the ranks exit more than 5 s later than in plain PyTorch. That runs at every fifth moment, and at
each at which Tersum fails or takes more than 5 s. Run it on a quiet machine.
"""

import argparse
import atexit
import ctypes
import dataclasses
import functools
import gc
import json
import os
import random
import runpy
import sys
import tempfile
import time
import types
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).parent / "harness"))
from launching import results_in  # noqa: E402
from places import PROGRAMS  # noqa: E402
from rank_processes import preload, run_ranks  # noqa: E402

PROGRAM = PROGRAMS / "preempted.py"
LACKS, RESUMES_WITHOUT = "this checkpoint lacks", ("resumes without", "has no residuals")
OF_OTHER_RANKS = f"{LACKS} the residuals of the other ranks"  # Their own files have them.
TORN = "half updated", "a rank skips steps", "in different steps"  # as in plain PyTorch
MOST_DELAY = 5.0  # seconds


@dataclasses.dataclass(frozen=True)
class Job:
    """How the program trains and saves, and when its signal comes."""

    kind: str = "ddp"  # or fsdp1, fsdp2, zero1, zero2, zero3
    entry: str = "launcher"  # or direct, plain
    compressor: str = "preset:small"
    sync: str = ""
    weights: str = ""
    overlap: bool = False
    saver: str = "each"  # or "rank 0", engine
    copies: bool = False  # whether it saves a deep copy
    handler: str = "exits"  # or raises, or flags, so that the loop saves after the step
    status: int = 0
    # "lines", "our lines" and "seconds" count up to `at`. The program names other places.
    trigger: str = ""
    at: float = -1
    step: int = 3
    rank: int | None = None  # the one that sends the signal, or None for each
    reaches: str = "all"  # or itself
    is_patient: bool = False  # whether ranks wait long for each other, as a busy machine needs
    unloads: bool = False  # whether Python takes all modules apart at exit, which takes a second
    resumes: bool = False

    def setup(self):
        """The same training without a signal."""
        return Job(self.kind, self.entry, self.compressor, self.sync, self.weights, self.overlap)


class Outcome(NamedTuple):
    seconds: float  # from the signal until all ranks were gone
    has_residuals: bool


def _rank(_, job, folder):
    """Runs the program, and ends as Python does: with exit handlers and destructors."""
    with open(Path(folder, "output"), "a") as file:
        for stream in 1, 2:
            os.dup2(file.fileno(), stream)
    sys.argv, status = [str(PROGRAM), str(folder), json.dumps(dataclasses.asdict(job))], 0
    try:
        if job.entry == "launcher":
            sys.argv.insert(0, "tersum.torch")
            runpy.run_module("tersum.torch", run_name="__main__")
        else:
            module = sys.modules["__main__"] = types.ModuleType("__main__")
            exec(compile(PROGRAM.read_text(), PROGRAM, "exec"), vars(module))
    except SystemExit as end:
        status = end.code
    except Exception:
        sys.last_value, status = sys.exc_info()[1], 1
        sys.excepthook(*sys.exc_info())
    if job.unloads:
        ctypes.pythonapi.Py_Exit(status)
    atexit._run_exitfuncs()
    vars(sys.modules["__main__"]).clear()
    gc.collect()
    sys.stdout.flush()
    (os._exit if job.trigger in ("", "count") else ctypes.PyDLL(None).exit)(status)


def run(job, folder, timeout=100):
    """Returns the ranks' exit statuses and their output."""
    variables = {"DS_ACCELERATOR": "cpu", "LOCAL_RANK": "0", "TERSUM_SPIN_US": "0"}
    if job.entry == "launcher":
        given = {"TORCH_WEIGHTS": job.weights}
        given.update(COMPRESSOR=job.compressor, TORCH_OVERLAP="1" * job.overlap)
        variables.update({f"TERSUM_{name}": value for name, value in given.items() if value})
    output = Path(folder, "output")
    output.write_text("")
    options = {"backend": None, "hosts": "ab", "may_die": (0, 1), "timeout": timeout}
    try:
        return run_ranks(_rank, job, folder, environment=variables, **options), output.read_text()
    except AssertionError as error:
        raise AssertionError(f"{job}: {error}\n{output.read_text()}") from None


def finish(job, folder):
    """Runs a job to its end, and returns the ranks' results and their output."""
    statuses, output = run(job, folder)
    assert statuses == [0, 0], f"{job}: {statuses}\n{output}"
    return results_in(folder), output


@functools.cache
def undisturbed(setup):
    """The ranks' results of a whole training, with the lines of steps 0 and 3."""
    with tempfile.TemporaryDirectory() as folder:
        return finish(dataclasses.replace(setup, trigger="count"), folder)[0]


def hashes(results):
    return [result["hash"] for result in results]


def interrupt(job, folder, timeout=100):
    """Returns the seconds from the signal to the end, the output, and whether all went well."""
    statuses, output = run(job, folder, timeout)
    sent = Path(folder, "signal")
    assert sent.exists(), f"{job}: {statuses}\n{output}"
    seconds = time.monotonic() - min(map(float, sent.read_text().split()))
    savers = [0] if job.saver == "rank 0" else [0, 1]
    has_saved = all(Path(folder, f"done-{rank}").exists() for rank in savers)
    return seconds, f"{job}: {statuses}\n{output}", has_saved and statuses == [job.status] * 2


def check(job, folder):
    """Interrupts and resumes a job. From whole weights, it must end like an undisturbed one."""
    seconds, said, is_good = interrupt(job, folder)
    assert is_good, said
    resume = dataclasses.replace(job.setup(), saver=job.saver, resumes=True)
    results, output = finish(resume, folder)
    has_state = bool(job.sync) or job.compressor != "preset:lean"
    has_residuals = has_state and not any(words in output for words in RESUMES_WITHOUT)
    assert has_state or "tersum: the run resumes" not in output, said + output
    lacks = said.count(LACKS) - said.count(OF_OTHER_RANKS) * (job.saver == "each")
    assert not (has_residuals and lacks), said + output
    has_no_hook = job.kind.startswith("zero") and job.entry == "launcher" and job.saver != "engine"
    assert has_residuals or not has_state or has_no_hook or job.saver == "rank 0", said + output
    if has_residuals and not any(words in said + output for words in TORN):
        assert hashes(results) == hashes(undisturbed(job.setup())), said + output
    return Outcome(seconds, has_residuals)


def place(job, fraction):
    """Returns the job with its signal after this fraction of its step."""
    step = job.step if job.trigger != "seconds" or job.step == 0 else 4  # that one is not traced
    measured = undisturbed(job.setup())[job.rank]["measured"][str(step)][job.trigger]
    at = fraction * measured
    return dataclasses.replace(job, at=at if job.trigger == "seconds" else 1 + int(at))


def moments(setup, count, seed):
    """Yields jobs with random ways to save, each with a fraction of its step for place()."""
    draw = random.Random(f"{seed} {setup}")
    for _ in range(count):
        may_be_alone = setup.kind == "ddp" and setup.entry == "launcher"
        choices = {
            "saver": ["each", "rank 0"] if may_be_alone else ["each"],
            "copies": [False, False, not setup.kind.startswith("zero")],  # ZeRO's cannot be copied
            "handler": ["exits", "exits", "raises"],
            "status": [0, 143],
            "trigger": ["lines", "our lines", "our lines", "seconds"],
            "step": [0, 3, 3, 3, 3],
            "rank": [0, 1],
            "unloads": [True] + [False] * 15,
        }
        chosen = {name: draw.choice(values) for name, values in choices.items()}
        yield dataclasses.replace(setup, **chosen), draw.random()


def _in_plain_pytorch(job, fraction):
    """Returns the seconds that plain PyTorch needs to exit, and whether it has saved."""
    trigger = job.trigger.replace("our ", "")
    plain = {"entry": "plain", "compressor": "", "sync": "", "weights": "", "overlap": False}
    with tempfile.TemporaryDirectory() as folder:
        job = place(dataclasses.replace(job, trigger=trigger, **plain), fraction)
        seconds, _, is_good = interrupt(job, folder)
    return seconds, is_good


def compare(setup, count, seed):
    """Checks `count` moments, prints a line of figures, and returns the number of failures."""
    ours, plain, failures = [], [], 0
    for index, (job, fraction) in enumerate(moments(setup, count, seed)):
        error = seconds = None
        try:
            with tempfile.TemporaryDirectory() as folder:
                ours.append(check(place(job, fraction), folder))
            seconds = ours[-1].seconds
        except AssertionError as caught:
            error = str(caught)
        if error or seconds > MOST_DELAY or index % 5 == 0:
            plain.append(_in_plain_pytorch(job, fraction))
            if not error and seconds > plain[-1][0] + MOST_DELAY:
                error = f"{job}: {seconds:.1f} s, but {plain[-1][0]:.1f} s in plain PyTorch"
        if error:
            failures += plain[-1][1]
            print(f"{'FAILED' if plain[-1][1] else 'Plain PyTorch fails too'}: {error}", flush=True)
    print(
        f"{setup.kind} {setup.sync or setup.compressor} ({setup.entry}): {len(ours)} of {count} "
        f"saved and resumed, {sum(one.has_residuals for one in ours)} with residuals; the latest "
        f"exit after {max((one.seconds for one in ours), default=0):.1f} s, and in plain PyTorch "
        f"at {len(plain)} of these moments after {max(plain)[0]:.1f} s",
        flush=True,
    )
    return failures


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--moments", type=int, default=200, help="for all combinations together")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--kinds", nargs="+", default=["ddp", "fsdp2", "zero2"])
    parser.add_argument("--compressors", nargs="+", default=["preset:lean", "preset:small"])
    parser.add_argument("--entries", nargs="+", default=["launcher", "direct"])
    parser.add_argument("--sync", default="", help="a method of sync(), for the entry direct")
    parser.add_argument("--weights", default="")
    parser.add_argument("--overlap", action="store_true")
    given = parser.parse_args()
    if any(kind.startswith("zero") for kind in given.kinds):
        os.environ["DS_ACCELERATOR"] = "cpu"
        preload("deepspeed", "deepspeed.runtime.zero.stage3")
        preload("deepspeed.runtime.zero.muon.muon_optimizer")  # every engine imports these
        preload("deepspeed.module_inject.auto_ep_layer")
    setups = [
        Job(kind, entry, compressor, given.sync, given.weights, given.overlap)
        for kind in given.kinds
        for compressor in given.compressors
        for entry in given.entries
    ]
    count = -(-given.moments // len(setups))
    return sum(compare(one, count, given.seed) for one in setups) > 0


if __name__ == "__main__":
    sys.exit(main())
