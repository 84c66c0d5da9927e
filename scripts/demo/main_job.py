"""Fine-tunes a model on two emulated hosts, without and with TERSUM_AUTO, and compares the runs.

usage: main_job.py BUILD FOLDER [OPTIONS OF THE EXAMPLE...]

BUILD is a build of Tersum, and FOLDER gets the results. scripts/demo.sh prepares both. The exit
status is 1 if a run fails, if Tersum has left the job alone, or if the losses differ too much.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from comparison import Run, faults, picture, read_run, table

ROOT = Path(__file__).absolute().parents[2]
EXAMPLE = ROOT / "examples/torch/fine_tune_sharded.py"
MODEL = "EleutherAI/pythia-14m"
QUIET_SECONDS = 10
# It loads the model, and so fills the cache. A folder or a complete copy there needs no network.
FETCH = """
import os, signal, sys
from huggingface_hub import model_info
from transformers import AutoModelForCausalLM, AutoTokenizer

sys.excepthook = lambda _, error, __: print(" ".join(str(error).split()))

def load(**options):
    AutoModelForCausalLM.from_pretrained(sys.argv[1], **options)
    tokenizer = AutoTokenizer.from_pretrained(sys.argv[1], **options)
    if not tokenizer.encode("a", add_special_tokens=False):
        raise OSError("It has no tokenizer.")

try:
    load(local_files_only=True)
except (OSError, ValueError):
    if os.path.isdir(sys.argv[1]):
        raise
    signal.signal(signal.SIGALRM, lambda *_: sys.exit("The hub has not answered within 30 s."))
    signal.alarm(30)  # Only the downloads have a time limit of their own.
    model_info(sys.argv[1])
    signal.alarm(0)
    load()
"""


class Link(NamedTuple):
    """How both runs get the same slow link."""

    mbit: int
    start: Sequence[str]  # It starts the two ranks.
    variables: Mapping[str, str]
    baseline: str  # It names the run without TERSUM_AUTO.
    launcher: Sequence[str]  # These are Python's options in that run.
    hosts_in_counter: int  # The kernel's counter has the bytes of so many hosts.


# With either link, a step of the baseline takes about four seconds.
NAMESPACES = Link(
    mbit=120,
    start=[str(ROOT / "bench/netlab"), "-M", "-r", "120mbit", "-b", "64kb", "--"],
    variables={},
    baseline="plain, on Gloo",
    launcher=[],
    hosts_in_counter=1,
)
EMULATION = Link(
    mbit=60,
    start=[str(ROOT / "bench/loopback"), "--"],
    variables={"TERSUM_EMULATE": "60mbit", "TERSUM_TORCH_ALL_CALLS": "1"},
    baseline="Tersum, uncompressed",
    launcher=["-m", "tersum.torch"],
    hosts_in_counter=2,
)


def follow(
    command: Sequence[str], variables: Mapping[str, str], *, is_shown: bool = True
) -> tuple[int, str]:
    """Runs a command, and returns its exit status and output. The screen is never still for long.

    is_shown: whether the output is printed as it comes.
    """
    output, begin = b"", time.monotonic()
    with tempfile.NamedTemporaryFile("ab") as log, open(log.name, "rb") as reader:
        process = subprocess.Popen(
            command, env=variables, stdout=log, stderr=log, start_new_session=True
        )
        try:
            last_line, has_ended = begin, False
            while not has_ended:
                time.sleep(0.1)
                has_ended = process.poll() is not None
                output += (new := reader.read())
                if new and is_shown:
                    print(new.decode(errors="replace"), end="", flush=True)
                    last_line = time.monotonic()
                elif time.monotonic() - last_line > QUIET_SECONDS:
                    last_line = time.monotonic()
                    print(f"   {last_line - begin:.0f} s: still running", flush=True)
        finally:
            if process.poll() is None:  # An interrupt ends the ranks too.
                os.killpg(process.pid, signal.SIGTERM)
                process.wait()
    return process.returncode, output.decode(errors="replace")


def last_line_of(output: str) -> str:
    """Returns the line in which a program usually gives its result or its error."""
    return output.strip().rpartition("\n")[2]


def fetch_model(wanted: str | None) -> str | None:
    """Returns the name of a model that loads without a hub, which the emulated hosts cannot reach.

    It exits if the `wanted` model is not to be had, and returns None if the default one is not.
    """
    name = wanted or MODEL
    print(f"== Fetching {wanted or f'{MODEL} (30 MB)'}, unless it is on this machine", flush=True)
    limits = {"HF_HUB_ETAG_TIMEOUT": "20", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
    command = [sys.executable, "-c", FETCH, name]
    status, output = follow(command, {**os.environ, **limits}, is_shown=False)
    if status == 0:
        return name
    if wanted:
        sys.exit(f"demo.sh: cannot load the language model {wanted}: {last_line_of(output)[:400]}")
    print(f"   {last_line_of(output)[:200]}")
    print("The model hub cannot be reached, so the model has the same shape, but random weights.")
    return None


def choose_link() -> Link:
    """Returns network namespaces if the kernel allows them, and else Tersum's own emulation."""
    status, output = follow([*NAMESPACES.start, "true"], os.environ, is_shown=False)
    if status == 0:
        return NAMESPACES
    print(
        f"== This machine cannot make network namespaces with slow links. {last_line_of(output)}\n"
        "So TERSUM_EMULATE limits the loopback interface for Tersum. That does not affect Gloo,\n"
        "so all calls go through Tersum, and the baseline is Tersum without compression.",
        flush=True,
    )
    return EMULATION


def environment(build: Path, link: Link) -> dict[str, str]:
    """Returns the variables of both runs. The user's settings of Tersum would distort them."""
    others = ("TERSUM_", "NCCL_SOCKET_IFNAME", "TORCH_DEVICE_BACKEND_AUTOLOAD")
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith(others)},
        **link.variables,
        "PYTHONPATH": str(build / "python"),
        "TORCH_EXTENSIONS_DIR": str(build / "tests/torch/extensions"),
        "CUDA_VISIBLE_DEVICES": "",
        "OMP_NUM_THREADS": str(min(4, max(1, len(os.sched_getaffinity(0)) // 2))),
        "HF_HUB_OFFLINE": "1",
        "TORCH_CPP_LOG_LEVEL": "ERROR",  # It would warn that the emulated hosts have no names.
        # Freed tensors stay with the process, as on a GPU. That spares each step its page faults.
        "MALLOC_MMAP_MAX_": "0",
        "MALLOC_TRIM_THRESHOLD_": str(1 << 30),
    }


def fine_tune(
    name: str, link: Link, arguments: Sequence[str], variables: Mapping[str, str], result: Path
) -> tuple[Run, str]:
    """Runs Python with these arguments on both hosts. Returns the result and the output."""
    print(f"\n== Fine-tuning: {name}", flush=True)
    result.unlink(missing_ok=True)
    command = [*link.start, sys.executable, *arguments, "--json", str(result)]
    status, output = follow(command, variables)
    if status != 0:
        sys.exit(f'demo.sh: the run "{name}" has failed; its output is above')
    return read_run(name, result, link.hosts_in_counter), output


def main(build: Path, folder: Path, options: Sequence[str]) -> int:
    """Makes both runs, prints the table, and draws the picture."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--model")
    parser.add_argument("--text")
    own, options = parser.parse_known_args(options)
    model, link = fetch_model(own.model), choose_link()
    variables = environment(build, link)
    program = [str(EXAMPLE), "--model", model or "random", *options]
    if own.text:  # The compressed run's model replaces that of the plain run.
        program += [f"--text={own.text}", f"--output={folder / 'model'}"]
    plain, _ = fine_tune(
        link.baseline, link, [*link.launcher, *program], variables, folder / "plain.json"
    )
    variables["TERSUM_AUTO"] = "preset:lean"
    compressed, output = fine_tune(
        "TERSUM_AUTO=preset:lean", link, program, variables, folder / "compressed.json"
    )

    weights = model or "a model with random weights"
    job = f"{weights}, sharded over two emulated hosts at {link.mbit} Mbit/s, on CPUs"
    print(f"\n== {job}\n\n{table(plain, compressed, link.mbit)}\n")
    picture(plain, compressed, job, folder / "result.svg")
    print(f"The same as a picture: {os.path.relpath(folder / 'result.svg')}")
    if own.text:
        print(f"The compressed run's model: {os.path.relpath(folder / 'model')}")
    print(f"The script, which runs on your cluster too: {os.path.relpath(EXAMPLE)}")
    found = faults(plain, compressed, output)
    for fault in found:
        print(f"demo.sh: {fault}", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, lambda caught, _: sys.exit(128 + caught))
    sys.exit(main(Path(sys.argv[1]).absolute(), Path(sys.argv[2]).absolute(), sys.argv[3:]))
