"""Checks that no kernel of lean with 3, 4 or 8 bits keeps registers in local memory.

usage: check_spills.py CHECKOUT [CAPABILITY...]

It compiles them with nvcc and needs no GPU. Without nvcc it exits with 77, which means a skip.
"""

import os
import re
import shutil
import subprocess
import sys

KERNELS = 1 + 3 * 3  # One measures columns. Each width has an encoder and two decoders.


def local_bytes(checkout, capability):
    """Returns the bytes of stack, spill stores and spill loads of each kernel."""
    flags = "-std=c++20 -O3 -fmad=false --expt-relaxed-constexpr -Xptxas=-v -I. -Iinclude --cubin"
    command = ["nvcc", *flags.split(), f"-arch=sm_{capability}", "-o", os.devnull]
    if compiler := os.environ.get("CUDAHOSTCXX"):
        command += ["-ccbin", compiler]
    done = subprocess.run(
        [*command, "cuda/compressors/lean.cu"], cwd=checkout, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    pattern = r"properties for (\S+)\s+(\d+) bytes stack frame, (\d+) bytes spill stores, (\d+)"
    return {name: sum(map(int, sizes)) for name, *sizes in re.findall(pattern, done.stderr)}


if not shutil.which("nvcc"):
    sys.exit(77)
for capability in sys.argv[2:] or ["90"]:
    kernels = local_bytes(sys.argv[1], capability)
    assert len(kernels) >= KERNELS, kernels
    assert not any(kernels.values()), (capability, kernels)
