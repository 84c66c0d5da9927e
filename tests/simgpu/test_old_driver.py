"""Tersum uses only what driver 550 has, and the simulated GPU refuses what its driver lacks.

The table in runtime/traps/old_driver.cpp says since when each name of CUDA exists.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RUNTIME = Path(__file__).parent / "runtime"
OLDEST = 12040  # driver 550
TOO_NEW, INVALID_VALUE = 36, 1  # CUDA's errors
ROWS = re.findall(
    r'\{"(\w+)", (\w+)\},(?: +// (\w+))?', (RUNTIME / "traps/old_driver.cpp").read_text("utf-8")
)
SINCE = {name: 12000 if version == "kCuda12" else int(version) for name, version, _ in ROWS}
NAME = re.compile(r"\b(?:cu(?:da)?[A-Z]|CU_|nvml[A-Z])\w+")
NEEDS_NO_DRIVER = re.compile(r"_t$|^cudaError|^cudaSuccess$")


def code_in(*folders: Path) -> str:
    """Returns all C++ and CUDA sources in these folders, without their comments."""
    files = (file for folder in folders for file in folder.rglob("*"))
    texts = (f.read_text("utf-8") for f in files if f.suffix in {".cpp", ".hpp", ".cu", ".cuh"})
    return re.sub(r"//.*", "", "\n".join(texts))


def simulated_calls() -> set[str]:
    code = code_in(RUNTIME)
    return {*re.findall(r"(?m)^\w[\w *]* (cuda\w+)\(", code), *re.findall(r"ENTRY\((cu\w+)", code)}


def test_tersum_uses_only_what_the_oldest_driver_has() -> None:
    code = code_in(*(ROOT / name for name in ("cuda", "src", "transport", "integrations")))
    used = {name for name in NAME.findall(code) if not NEEDS_NO_DRIVER.search(name)}
    assert {"cudaMalloc", "cuFuncLoad", "CU_MEM_LOCATION_TYPE_HOST_NUMA"} <= used
    assert not used - SINCE.keys(), "add these names to the table, with their versions"
    assert not {name for name in used if SINCE[name] > OLDEST}
    asked = re.findall(r'driver_function<[^;"]*?(?:, (\d+))?>\(\s*"(\w+)"', code)
    assert ("12040", "cuFuncLoad") in asked
    for version, name in asked:
        assert SINCE[name] <= int(version or 12000) <= OLDEST, name


def test_the_table_has_all_simulated_calls_with_the_versions_of_cudas_headers() -> None:
    typedefs = (Path(os.environ["SIMGPU_CUDA_HEADERS"]) / "cudaTypedefs.h").read_text("utf-8")
    calls = simulated_calls()
    assert {"cudaGetErrorName", "cuMemMap"} <= calls <= SINCE.keys()
    for name, version, function in ROWS:
        if name in calls:
            assert f"PFN_{function or name.replace('cuda', 'cu', 1)}_v{version}" in typedefs, name


def printed_with_driver(driver: int, code: str) -> list[int]:
    """Runs `code` in a new process, with the simulated runtime as `cuda`."""
    library = os.environ["SIMGPU_LIBRARY"]
    program = f"from ctypes import *\ncuda = CDLL({library!r})\n{code}"
    environment = {**os.environ, "SIMGPU_DRIVER": str(driver)}
    output = subprocess.check_output([sys.executable, "-I", "-c", program], env=environment)
    return [int(word) for word in output.split()]


@pytest.mark.parametrize(
    "name", sorted(n for n in simulated_calls() if n.startswith("cuda") and SINCE.get(n, 0) > 12000)
)
def test_a_call_of_the_runtime_fails_with_an_older_driver(name: str) -> None:
    call = f"print(cuda.{name}(None, byref(c_int())))"
    assert printed_with_driver(SINCE[name] - 10, call) == [TOO_NEW]
    assert printed_with_driver(SINCE[name], call) != [TOO_NEW]


def test_a_function_of_the_driver_is_found_only_in_its_versions() -> None:
    look_up = """for version in 12000, 12040:
        found, status = c_void_p(), c_int()
        arguments = b"cuFuncLoad", byref(found), version, c_uint64(), byref(status)
        print(cuda.cudaGetDriverEntryPointByVersion(*arguments), int(bool(found)))"""
    assert printed_with_driver(12040, look_up) == [0, 0, 0, 1]
    assert printed_with_driver(12020, look_up) == [0, 0, INVALID_VALUE, 0]
