#!/usr/bin/env python3
"""Passes the library's kernels through nvcc's front end, with the flags of the preset `cuda`.

The simulated GPU compiles them with g++, which accepts much that nvcc refuses. This check takes a
small part of the time of `scripts/test.sh cuda`, because it generates no machine code.
The last line counts the files.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build/cuda-syntax"


def passes(command: list[str]) -> bool:
    """Runs a command, and prints its output if it fails."""
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        print(shlex.join(command), done.stdout, done.stderr, sep="\n", flush=True)
    return done.returncode == 0


def front_end(entry: dict[str, str]) -> list[str]:
    """Turns an entry of compile_commands.json into a command that only checks the file."""
    words = shlex.split(entry["command"])
    del words[words.index("-o") : words.index("-o") + 2]
    words.remove("-c")
    # CMake may name the include paths in a file of the entry's own folder.
    start = ["env", "-C", entry["directory"]]
    return [*start, *words, "--fdevice-syntax-only", "--ptx", "-o", os.devnull]


def main() -> int:
    options = ["-DTERSUM_TESTS=OFF", "-DTERSUM_BENCH=OFF", "-DCMAKE_CUDA_ARCHITECTURES=75-virtual"]
    results = [passes(["cmake", "--preset", "cuda", "-B", str(BUILD), *options])]
    if all(results):
        entries = json.loads((BUILD / "compile_commands.json").read_text(encoding="utf-8"))
        commands = [front_end(entry) for entry in entries if entry["file"].endswith(".cu")]
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            results = list(pool.map(passes, commands)) or [False]
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
