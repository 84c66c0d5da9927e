"""Turns what pip has built into the manylinux wheel. The last step of scripts/wheel.sh.

usage: pack.py WORK DESTINATION [PYTHON...]

Each PYTHON gets a ready module of the backend "tersum" for its PyTorch.
"""

from __future__ import annotations

import json
import os
import platform
import re
import shlex
import shutil
import struct
import subprocess
import sys
from pathlib import Path

UCX = "libucx-cu12"
# The packages of which the wheel has code: compiled in, or as a library in tersum.libs.
BUNDLED = (
    "cli11",
    "cuda-cccl_*",
    "cuda-crt-dev_*",
    "cuda-cudart-static",
    "cuda-nvtx-dev",
    "fmt",
    "libboost-headers",
    "libhwy",
    "nlohmann_json",
    "openssl",
    "spdlog",
    "sysroot_*",
    "ucx",
    "zstd",
)
# NVIDIA's packages have only its own agreement. These libraries state their licence in each header.
NOTICES = {
    "cub": "cub/warp/warp_scan.cuh",
    "libcudacxx": "cuda/std/version",
    "nvtx": "nvtx3/nvToolsExt.h",
    "thrust": "thrust/version.h",
}
# The backend's module has inline code of Python, of PyTorch, and of what PyTorch's headers include.
PRINT_PYTORCH_LICENCES = """
import importlib.metadata
for file in importlib.metadata.files("torch"):
    if file.parts[0].endswith(".dist-info") and file.name.startswith(("LICENSE", "NOTICE")):
        print(file.locate())
"""
LIBRARIES = {"libcrypto", "libhwy", "libssl", "libzstd"}
PRINTING_ONLY = {"__extendbfsf2", "__extendhfdf2"}


def run(*command: str | Path, **variables: str) -> str:
    """The command's output. Its failure ends the script."""
    done = subprocess.run(command, env={**os.environ, **variables}, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{done.stdout}{done.stderr}wheel.sh: failed: {shlex.join(map(str, command))}")
    return done.stdout


def only(folder: Path, pattern: str) -> Path:
    found = list(folder.glob(pattern))
    if len(found) != 1:
        sys.exit(f"wheel.sh: {folder} has {len(found)} of {pattern}; remove build/wheel, and retry")
    return found[0]


def spare_new_libgcc(library: Path) -> None:
    """Lets Highway load beside an old libgcc_s.

    It asks a new one for conversions of 16-bit floats, but only to print vectors, which Tersum
    never does. These symbols become weak, and their version that of every libgcc_s.
    """
    readelf = os.environ["CXX"].removesuffix("g++") + "readelf"
    listing = run(
        readelf, "--wide", "--sections", "--dyn-syms", "--version-info", library, LC_ALL="C"
    )
    start = {
        name: int(offset, 16) for name, offset in re.findall(r"\] (\.\S+) +\S+ +\w+ (\w+)", listing)
    }
    data = bytearray(library.read_bytes())
    for index, name in re.findall(r"(\d+): .* UND (\w+)@GCC_1\d\.", listing):
        if name not in PRINTING_ONLY:
            sys.exit(f"wheel.sh: {library} needs {name}, which old systems lack")
        data[start[".dynsym"] + 24 * int(index) + 4] = 0x22  # st_info: a weak function
    for offset in re.findall(r"(0x\w+): +Name: GCC_1\d\.", listing):
        entry = start[".gnu.version_r"] + int(offset, 16)
        struct.pack_into("<I", data, entry, 0x0B792650)  # ELF's hash of the name below
        text = start[".dynstr"] + struct.unpack_from("<I", data, entry + 8)[0]
        data[text : text + 8] = b"GCC_3.0\0"
    if data != library.read_bytes():
        library.unlink()  # it is a link into micromamba's cache
        library.write_bytes(data)


def repair(work: Path) -> Path:
    """Bundles the libraries, and refuses symbols that glibc 2.28 lacks. Gives the wheel's files."""
    for name in ("repaired", "unpacked"):
        shutil.rmtree(work / name, ignore_errors=True)
    policy = ["--plat", f"manylinux_2_28_{platform.machine()}", "--only-plat"]
    left_out = ["--exclude", "libuc*.so.0", "--exclude", "libcuda.so.1"]
    output: list[str | Path] = ["--zip-compression-level", "0", "-w", work / "repaired"]
    run("auditwheel", "repair", *policy, *left_out, *output, only(work, "built/*.whl"))
    run("wheel", "unpack", "-d", work / "unpacked", only(work, "repaired/*.whl"))
    return only(work, "unpacked/*")


def set_search_paths(root: Path) -> None:
    """Tells the library and the programs where their dependencies are.

    pip's UCX is the last resort, because tersum/_paths.py loads a better one first. A program that
    loads the library gets an RPATH, so that LD_LIBRARY_PATH cannot give it another release's.
    """
    bundled = "$ORIGIN/../../tersum.libs"
    for file in (only(root, "tersum/lib/libtersum.so.*"), *root.glob("tersum/bin/*")):
        if "libtersum.so" in run("patchelf", "--print-needed", file):
            run("patchelf", "--force-rpath", "--set-rpath", f"$ORIGIN/../lib:{bundled}", file)
        else:
            run("patchelf", "--set-rpath", f"{bundled}:$ORIGIN/../../libucx/lib", file)
    # The compiler of conda-forge has put its own folder there.
    run("patchelf", "--set-rpath", "$ORIGIN", root / "tersum/lib/libtersum_tensorflow.so")


def forget_openssl_folder(root: Path, tools: Path) -> None:
    """OpenSSL would read settings and modules from the build's folder, where anybody may write."""
    file, old = only(root, "tersum.libs/libcrypto-*"), os.fsencode(tools)
    file.write_bytes(file.read_bytes().replace(old, b"/nonexistent".ljust(len(old), b"/")))


def licences_of(work: Path, name: str) -> Path:
    """A folder with the licences of a package of conda-forge, named for it and its version."""
    prefix = "cuda" if name.startswith("cuda-") else "oldest" if name == "ucx" else "tools"
    package = json.loads(only(work, f"{prefix}/conda-meta/{name}-[0-9]*.json").read_bytes())
    texts = Path(package["link"]["source"], "info/licenses")
    kept = work / "licences" / f"{package['name']}-{package['version']}"
    if not kept.is_dir():  # micromamba's cache may be gone by the next run
        if not texts.is_dir():
            sys.exit(f"wheel.sh: {texts} is missing; remove build/wheel, and retry")
        shutil.copytree(texts, kept)
    return kept


def notice_of(header: Path) -> str:
    """Returns the comment with which a header opens."""
    found = re.match(r"/\*.*?\*/|(?://[^\n]*\n)+", header.read_text(encoding="utf-8"), re.DOTALL)
    if found is None or "Copyright" not in found[0]:
        sys.exit(f"wheel.sh: {header} opens with no licence; name another header in {__file__}")
    return found[0]


def add_module_licences(work: Path, bundled: Path, python: str) -> None:
    """Copies the licences of the code that the backend's module takes from Python and PyTorch."""
    files = run(python, "-c", PRINT_PYTORCH_LICENCES).splitlines()
    if not files:
        sys.exit(f"wheel.sh: the PyTorch of {python} has no licence; install it with pip")
    for file in files:
        package, inside = file.rsplit(".dist-info/", 1)
        target = bundled / Path(package).name / inside.removeprefix("licenses/")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, target)
    shutil.copytree(licences_of(work, "python"), bundled / "python", dirs_exist_ok=True)


def add_licences(work: Path, root: Path, pythons: list[str]) -> list[str]:
    """Copies the licences of others' code and data, and returns their lines for the metadata."""
    unknown = {file.name.split("-")[0] for file in root.glob("tersum.libs/*")} - LIBRARIES
    if unknown:
        sys.exit(f"wheel.sh: the wheel has {sorted(unknown)}; list their packages in {__file__}")
    bundled = only(root, "*.dist-info") / "licenses/bundled"
    for folder in (licences_of(work, name) for name in BUNDLED):
        shutil.copytree(folder, bundled / folder.name)
    # GCC's packages have only the exception to their licence. The linker's has the licence.
    gcc = [work / "tools/share/licenses/gcc/RUNTIME.LIBRARY.EXCEPTION"]
    gcc.append(licences_of(work, "ld_impl_*") / "COPYING3")
    mnist = [root / "tersum/compare/data/README.md"]
    for name, texts in (("gcc", gcc), ("mnist", mnist)):
        (bundled / name).mkdir()
        for text in texts:
            shutil.copy(text, bundled / name)
    for name, header in NOTICES.items():
        (bundled / name).mkdir()
        notice = notice_of(only(work, f"cuda/targets/*/include/{header}"))
        (bundled / name / "NOTICE").write_text(notice + "\n", encoding="utf-8")
    for python in pythons:
        add_module_licences(work, bundled, python)
    files = sorted(file for file in bundled.rglob("*") if file.is_file())
    return [f"License-File: {file.relative_to(bundled.parent)}" for file in files]


def add_metadata(root: Path, lines: list[str]) -> None:
    file = only(root, "*.dist-info/METADATA")
    head, description = file.read_text(encoding="utf-8").split("\n\n", 1)
    file.write_text("\n".join([head, *lines, "", description]), encoding="utf-8")


def add_module(work: Path, root: Path, python: str, folder: Path) -> None:
    """Compiles the backend's module for this Python's PyTorch, with the wheel's compiler."""
    if not (work / "ucx").is_dir():  # the module is loaded once it is built
        run("pip", "install", "--quiet", "--target", work / "ucx", UCX)
    # PyTorch takes no LDFLAGS. Debian's pyconfig.h includes a file below /usr/include.
    compiler = work / "link/g++"
    flags = f"{os.environ['LDFLAGS']} -Wl,--exclude-libs,ALL -idirafter /usr/include"
    link_or_compile = f'{shlex.quote(os.environ["CXX"])} "$@"'
    compiler.write_text(
        f'#!/bin/sh\n[ "$#" -le 2 ] || set -- {flags} "$@"\nexec {link_or_compile}\n'
    )
    compiler.chmod(0o755)
    variables = {"CXX": str(compiler), "LD_LIBRARY_PATH": str(work / "ucx/libucx/lib")}
    said = run(python, "-B", root / "tersum/torch/_build.py", folder, **variables)
    ready = Path(said.splitlines()[-1])
    ready.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(only(folder, "_torch_*.so"), ready)
    run("patchelf", "--set-rpath", "$ORIGIN/../../../lib", ready)


def pack(work: Path, destination: Path, pythons: list[str]) -> None:
    spare_new_libgcc((work / "tools/lib/libhwy.so").resolve())
    root = repair(work)
    set_search_paths(root)
    forget_openssl_folder(root, work / "tools")
    add_metadata(root, [f"Requires-Dist: {UCX}", *add_licences(work, root, pythons)])
    for number, python in enumerate(pythons):
        add_module(work, root, python, work / "modules" / str(number))
    print(run("wheel", "pack", "-d", destination, root), end="")


if __name__ == "__main__":
    pack(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:])
