"""Checks a wheel on a GPU: runs each program plain, lossless and with preset:lean, and compares.

The last line counts the cases. The exit status is 0 only if all have passed.
"""

import argparse
import concurrent.futures
import importlib.util
import os
import pickle
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from cases import CASES
from comparison import BOUNDS, compare, takeover_faults
from loops import ON_GPU

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
LEAN = "preset:lean"
VARIABLES = {
    "plain": {},
    # Without the last two, TERSUM_AUTO=none would leave DDP alone.
    "lossless": {
        "TERSUM_AUTO": "none",
        "TERSUM_COMPRESSOR": "none",
        "TERSUM_TORCH_WEIGHTS": "delta",
    },
    "lean": {"TERSUM_AUTO": LEAN},
}


class JobFailed(Exception):
    """A job has crashed, or has not ended in time."""


def parse_options():
    """Returns the options of the command line, with the defaults filled in."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", help=f"some of {', '.join(CASES)} (all)")
    parser.add_argument("--without", action="append", default=[], help="leave this case out")
    parser.add_argument("--wheel", type=Path, help="check this, not the Tersum that Python finds")
    parser.add_argument("--cpu", action="store_true", help="use tiny models on CPUs")
    parser.add_argument("--rate", help="of the link (500mbit, or 50mbit with --cpu)")
    parser.add_argument("--seconds", type=int, default=240, help="the limit for one job (240)")
    parser.add_argument("--jobs", type=int, default=1, help="so many cases run side by side (1)")
    parser.add_argument("--logs", type=Path, default=ROOT / "build/card", help="(build/card)")
    options = parser.parse_args()
    if unknown := {*options.cases, *options.without} - set(CASES):
        parser.error(f"there is no case {min(unknown)}. The cases are {', '.join(CASES)}")
    if not options.cpu and not ON_GPU:
        parser.error("PyTorch sees no GPU. With --cpu the programs run on CPUs")
    if not options.wheel and not importlib.util.find_spec("tersum"):
        parser.error("this Python has no Tersum. Name a wheel with --wheel")
    options.cases = [
        one for one in dict.fromkeys(options.cases or CASES) if one not in options.without
    ]
    options.rate = options.rate or ("50mbit" if options.cpu else "500mbit")
    return options


def prepare_environment(options, folder):
    """Returns the variables of all jobs. It installs the wheel, if there is one, into `folder`."""
    # The jobs run in other directories, so they need absolute paths.
    paths = [os.path.abspath(one) for one in os.getenv("PYTHONPATH", "").split(os.pathsep) if one]
    if options.wheel:
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--no-index"]
        if subprocess.run([*pip, "--target", folder, options.wheel]).returncode:
            sys.exit(f"run.py: pip cannot install {options.wheel}")
        paths.insert(0, folder)
    source = options.wheel or importlib.util.find_spec("tersum").origin
    print(f"# Tersum from {source}, on {'CPUs' if options.cpu else 'GPU 0'}")
    # A setting of the caller's must not reach the plain run.
    variables = {key: value for key, value in os.environ.items() if not key.startswith("TERSUM_")}
    variables.update(PYTHONUNBUFFERED="1", OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")
    variables["TORCHINDUCTOR_COMPILE_THREADS"] = "1"
    if options.cpu:
        variables["CUDA_VISIBLE_DEVICES"] = ""
        paths.append(str(ROOT / "tests/harness/startup"))  # Gloo may abort at the exit without it.
    return {**variables, "PYTHONPATH": os.pathsep.join(paths)}


def run_job(name, way, options, environment):
    """Runs a program on two emulated hosts. Returns its stages for compare(), and its log."""
    log = options.logs / f"{name}.{way}.log"
    hosts = [ROOT / "bench/netlab", "-M", "-r", options.rate, "--"]
    command = [*hosts, sys.executable, HERE / "rank.py", name, str(options.seconds)]
    variables = {**environment, **CASES[name].variables, **VARIABLES[way]}
    with tempfile.TemporaryDirectory() as folder, log.open("w") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        status = subprocess.run(command, cwd=folder, env=variables, **streams).returncode
        files = [Path(folder, f"rank-{rank}.pickle") for rank in range(2)]
        if status or not all(one.exists() for one in files):
            raise JobFailed(f"the {way} run has not finished (status {status}): see {log}")
        ranks = [pickle.loads(one.read_bytes()) for one in files]
    return list(zip(*ranks)), log.read_text(errors="replace")


def check(name, options, environment):
    """Runs one case in all three ways, and prints its lines. Returns whether it has passed."""
    begin, lines, faults = time.monotonic(), [], []
    try:
        plain, _ = run_job(name, "plain", options, environment)
        for way, compressor in ("lossless", None), ("lean", LEAN):
            ours, log = run_job(name, way, options, environment)
            verdict = compare(ours, plain, BOUNDS[way])
            figures = ", ".join(f"{key} {value:.2g}" for key, value in verdict.worst.items())
            lines.append(f"{way}: {figures}")
            found = verdict.faults + takeover_faults(log, CASES[name].models, compressor)
            faults += [f"{way}: {fault}" for fault in found]
    except JobFailed as error:
        faults.append(str(error))
    first = f"{name}: {'FAILED' if faults else 'passed'} ({time.monotonic() - begin:.0f} s)"
    print("\n  ".join([first, *lines, *(f"FAULT: {fault}" for fault in faults)]), flush=True)
    return not faults


def main():
    options = parse_options()
    options.logs.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        environment = prepare_environment(options, folder)
        with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
            passed = sum(pool.map(lambda name: check(name, options, environment), options.cases))
    failed = len(options.cases) - passed
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
