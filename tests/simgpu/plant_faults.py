"""Copies the package `tersum` of a build, with faults that the variable PLANTED_FAULT switches on.

usage: plant_faults.py SOURCE_ROOT BUILD_PYTHON_FOLDER FOLDER

FOLDER/python is the copy. The C++ files in FOLDER are for the library in FOLDER/lib, and for
the program planted_test.
"""

import sys
from pathlib import Path

TORCH = "integrations/tersum/torch/_backend"
STREAM_MARK = "src/device/streams/stream_mark.cpp"
PEER_PROBE = "cuda/collectives/peer_probe.cpp"

# Name: file, the right code, and what stands in its place. PLANTED is true if the fault is on.
FAULTS = {
    "call does not wait": (
        f"{TORCH}/device.cpp",
        "own.wait(ready);",
        "if (!PLANTED) own.wait(ready);",
    ),
    "caller does not wait": (
        f"{TORCH}/device_work.cpp",
        "stream.wait(place_->end);",
        "if (!PLANTED) stream.wait(place_->end);",
    ),
    "inputs are not kept": (
        f"{TORCH}/call.cpp",
        "for (const at::Tensor& tensor : inputs) work_->keep(tensor);",
        "if (!PLANTED) for (const at::Tensor& tensor : inputs) work_->keep(tensor);",
    ),
    "exchanges are not marked": (
        f"{TORCH}/device.cpp",
        "return exchanges.use_count() > 1;",
        "return !PLANTED && exchanges.use_count() > 1;",
    ),
    "marks ask CUDA": (
        STREAM_MARK,
        "Words& words = Words::instance();",
        "if (PLANTED) cudaSetDevice(device_), cudaStreamQuery(cudaStreamPerThread);"
        "Words& words = Words::instance();",
    ),
    "a call needs driver 570": (
        STREAM_MARK,
        "const int device = device_of(stream);",
        "int device = device_of(stream);"
        'if (PLANTED) gpu::check(cudaStreamGetDevice(stream.get(), &device), "planted");',
    ),
    "peer access is trusted": (
        PEER_PROBE,
        "if (arrived != pattern_of(",
        "if (!PLANTED && arrived != pattern_of(",
    ),
}


def with_faults(root, file):
    text = (root / file).read_text(encoding="utf-8")
    for name, (where, right, wrong) in FAULTS.items():
        if where != file:
            continue
        if text.count(right) != 1:
            sys.exit(f"{file} has changed: say anew in {__file__} how to plant '{name}'")
        is_on = f'(getenv("PLANTED_FAULT") && !strcmp(getenv("PLANTED_FAULT"), "{name}"))'
        text = text.replace(right, wrong.replace("PLANTED", is_on))
    return "#include <stdlib.h>\n#include <string.h>\n" + text


def write_if_new(path, text):
    """A new date would compile it again."""
    if not path.exists() or path.read_text(encoding="utf-8") != text:
        path.write_text(text, encoding="utf-8")


def link_all(source, target, but):
    target.mkdir(parents=True, exist_ok=True)
    for entry in target.iterdir():
        if entry.is_symlink():
            entry.unlink()
    for entry in source.iterdir():
        if entry.name not in {"__pycache__", *but}:
            (target / entry.name).symlink_to(entry)


def main():
    root, built, folder = (Path(argument) for argument in sys.argv[1:])
    package = folder / "python/tersum"
    changed = {Path(file).name for file, *_ in FAULTS.values() if file.startswith(TORCH)}
    link_all(built, package.parent, but={"tersum"})
    link_all(built / "tersum", package, but={"torch", "lib"})
    link_all((root / TORCH).parent, package / "torch", but={"_build.py", "_backend"})
    link_all(root / TORCH, package / "torch/_backend", but=changed)
    (package / "lib").symlink_to(folder / "lib")
    for name in changed:
        write_if_new(package / "torch/_backend" / name, with_faults(root, f"{TORCH}/{name}"))
    build = ((root / TORCH).parent / "_build.py").read_text(encoding="utf-8")
    write_if_new(package / "torch/_build.py", build.replace('"-O2"', '"-O0"'))
    for file in STREAM_MARK, PEER_PROBE:
        write_if_new(folder / Path(file).name, with_faults(root, file))


if __name__ == "__main__":
    main()
