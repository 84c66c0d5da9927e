#!/usr/bin/env python3
"""Passes the product through the front ends of g++ 13 and nvcc, as the preset `gcc13` builds it.

The other checks compile with g++ 16, which has more of C++23, and which accepts much in kernels
that nvcc refuses. This one generates no machine code, and so takes a small part of a build's time.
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
BUILD = ROOT / "build/syntax"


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
    if entry["file"].endswith(".cu"):
        return [*start, *words, "--fdevice-syntax-only", "--ptx", "-o", os.devnull]
    # Highway would repeat each kernel for every instruction set.
    return [*start, *words, "-fsyntax-only", "-w", "-DHWY_COMPILE_ONLY_STATIC"]


def main() -> int:
    options = ["-DTERSUM_TESTS=OFF", "-DTERSUM_BENCH=OFF", "-DCMAKE_CUDA_ARCHITECTURES=75-virtual"]
    configure = ["cmake", "--preset", "gcc13", "-B", str(BUILD), *options]
    results = [passes(["scripts/common/gcc13.sh"]) and passes(configure)]
    if all(results):
        entries = json.loads((BUILD / "compile_commands.json").read_text(encoding="utf-8"))
        commands = [front_end(entry) for entry in entries]
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            results = list(pool.map(passes, commands)) or [False]
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
