"""Finds the flags with which clang-tidy can parse one file of the tree.

compile_commands.json is not enough: it lists unity files in place of the sources, knows no
headers, and holds flags that only g++ takes.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

INCLUDE = re.compile(r'^\s*#\s*include\s*[<"]([^>"]+)[>"]', re.MULTILINE)
CUDA_SUFFIXES = {".cu", ".cuh"}


def includes(file: Path) -> list[str]:
    """The names in the file's #include lines."""
    return INCLUDE.findall(file.read_text(encoding="utf-8", errors="replace"))


def parser_flags(arguments: Sequence[str], folder: Path) -> Iterator[str]:
    """The flags of a compiler's command that decide what the source means."""
    words = iter(arguments)
    for word in words:
        if word in ("-isystem", "-iquote", "-I"):
            yield from (word, os.fspath(folder / next(words)))
        elif word == "-include":
            header = next(words)
            if "cmake_pch" not in header:  # clang cannot read the precompiled headers of g++
                yield from (word, header)
        elif word.startswith("-I"):
            yield f"-I{folder / word[2:]}"
        elif word.startswith(("-D", "-U", "-march=")):
            yield word


class CompileFlags:
    """The flags of all sources in some build folders. The first folder that has a source wins."""

    def __init__(self, builds: Sequence[Path]) -> None:
        self._flags: dict[Path, list[str]] = {}
        for build in builds:
            text = (build / "compile_commands.json").read_text(encoding="utf-8")
            for entry in json.loads(text):
                arguments = entry.get("arguments") or shlex.split(entry["command"])
                if any(Path(word).name == "nvcc" for word in arguments[:2]):
                    continue  # CUDA sources are checked as the simulated GPU compiles them
                folder = Path(entry["directory"])
                flags = list(parser_flags(arguments, folder))
                for source in self._sources((folder / entry["file"]).resolve(), build.resolve()):
                    self._flags.setdefault(source, flags)

    @staticmethod
    def _sources(unit: Path, build: Path) -> list[Path]:
        """The tree's files in a unit: the unit itself, or what a generated unit includes."""
        if build not in unit.parents:
            return [unit]
        names = includes(unit) if unit.exists() else []
        return [Path(name).resolve() for name in names if os.path.isabs(name)]

    def of(self, file: Path) -> list[str] | None:
        """The file's own flags, or else those of the nearest source. None if there is none."""
        if file in self._flags:
            return self._flags[file]
        is_cuda = file.suffix in CUDA_SUFFIXES
        others = [other for other in self._flags if (other.suffix in CUDA_SUFFIXES) == is_cuda]

        def nearness(other: Path) -> tuple[int, bool, int]:
            shared = len(Path(os.path.commonpath([file, other])).parts)
            return shared, other.stem == file.stem, len(self._flags[other])

        return self._flags[max(others, key=nearness)] if others else None
