#!/usr/bin/env python3
"""Looks for bytes from other ranks that a decoder cannot take: with libFuzzer and the sanitizers for addresses and undefined
behaviour, guided by what the bytes reach.

usage: scripts/fuzz.py [SECONDS]     (600)

Needs clang 22 or newer: apt-get install clang-22. What it finds is printed, and lies in build/fuzz. What reaches new code is
kept in tests/fuzz/corpus.txt, which the tests read.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).absolute().parents[1]
BUILD = ROOT / "build/fuzz"
CORPUS = ROOT / "tests/fuzz/corpus.txt"
MOST_BYTES = 600  # of an input


def build():
    """The fuzzer, as a program."""
    os.environ["PATH"] = subprocess.check_output(["bash", "-c", '. "$0" && printf %s "$PATH"', ROOT / "scripts/common/path.sh"], text=True)
    clang = next((name for name in ("clang-23", "clang-22", "clang") if shutil.which(name)), None)
    if clang is None:
        sys.exit("fuzz.py: there is no clang: apt-get install clang-22")
    subprocess.run(["cmake", "-G", "Ninja", "-B", BUILD, "-S", ROOT, f"-DCMAKE_C_COMPILER={clang}",
                    f"-DCMAKE_CXX_COMPILER={clang.replace('clang', 'clang++')}", "-DCMAKE_BUILD_TYPE=RelWithDebInfo",
                    "-DTERSUM_SANITIZE=address,undefined,fuzzer-no-link", "-DTERSUM_CUDA=OFF", "-DTERSUM_TOOLS=OFF",
                    "-DTERSUM_EXAMPLES=OFF", "-DTERSUM_TESTS=ON", "-DCMAKE_CXX_FLAGS=-DHWY_COMPILE_ONLY_STATIC -march=x86-64-v3",
                    "-DCMAKE_CXX_FLAGS_RELWITHDEBINFO=-O1 -g1"], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(["cmake", "--build", BUILD, "--target", "tersum_fuzzer"], check=True)
    return BUILD / "tests/fuzz/tersum_fuzzer"


def fresh(name):
    """An empty folder."""
    folder = BUILD / name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    return folder


def main():
    seconds = (sys.argv[1:] or ["600"])[0]
    fuzzer, inputs, kept = build(), fresh("inputs"), fresh("kept")
    subprocess.run([fuzzer, "--examples", inputs], check=True)
    for number, line in enumerate(CORPUS.read_text().splitlines() if CORPUS.exists() else []):
        name, data = line.split("\t")
        (inputs / f"corpus{number}").write_bytes(name.encode() + b"\n" + bytes.fromhex(data))
    options = [f"-max_len={MOST_BYTES}", f"-artifact_prefix={BUILD}/", "-print_final_stats=1"]
    found = subprocess.run([fuzzer, f"-fork={os.cpu_count()}", f"-max_total_time={seconds}", *options, inputs]).returncode
    subprocess.run([fuzzer, "-set_cover_merge=1", *options, kept, inputs], check=True)
    lines = sorted("\t".join((name.decode(), data.hex())) for name, data in (
        path.read_bytes().split(b"\n", 1) for path in kept.iterdir()))
    CORPUS.write_text("".join(line + "\n" for line in lines))
    sys.exit(found)


if __name__ == "__main__":
    main()
