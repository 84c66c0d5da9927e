"""Turns a .cu or .cuh file into C++ for the simulated GPU. Line numbers stay.

usage: rewrite.py SOURCE TARGET
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

# "=r"(x), with up to two levels of parentheses inside.
ASM_OPERAND = re.compile(r'"[=+]?[a-z]"\(((?:[^()]|\((?:[^()]|\([^()]*\))*\))*)\)')
POLLING_LOOP = "for (unsigned tries = 1;; ++tries)"


def inline_ptx(match: re.Match[str]) -> str:
    """asm("op.a.b %0, [%1];" : "=r"(x) : "l"(p)); becomes simgpu::ptx::op_a_b(x, p);"""
    instruction, _, operands = match[1].rstrip(";").partition(" ")
    values = ASM_OPERAND.findall(match[2])
    operands = re.sub(r"[][{}]", "", operands).replace("%%globaltimer", "simgpu::global_time()")
    operands = re.sub(r"%(\d+)", lambda number: values[int(number[1])], operands)
    name = re.sub(r"[.:]+", "_", instruction)
    call = f"simgpu::ptx::{name}({operands});" if name else ";"
    return call + "\n" * match[0].count("\n")


def by_architecture(match: re.Match[str]) -> str:
    """Inside a function both branches are compiled, and SIMGPU_CAPABILITY chooses."""
    branches = re.sub(r"^#else.*", "} else {", match[2], flags=re.MULTILINE)
    return f"if (simgpu::architecture() >= {match[1]}) {{{branches}}}"


RULES = [
    (r'\basm(?: volatile)?\(\s*"([^"]*)"(.*?)\);', inline_ptx),
    (r"\b(\w+(?:<[^<>;]*>)?)(\s*)<<<(.*?)>>>", r"SIMGPU_LAUNCH((\3),\2 \1)"),
    (r"reinterpret_cast<const void\*>\(", "simgpu::address_of(__BASE_FILE__, "),
    (
        r"extern __shared__ ([\w:]+) (\w+)\[\];",
        r"auto* const \2 = static_cast<\1*>(simgpu::dynamic_shared_memory());",
    ),
    (
        r"__shared__ ((?:typename )?[\w:]+) (\w+)([^;]*);",
        r"struct Shared_\2 { \1 value\3; }; auto& \2 = simgpu::shared_variable<Shared_\2>().value;",
    ),
    (r"\b__noinline__ ", ""),  # A macro would break the attribute of that name in libstdc++.
    (r"#if TERSUM_CUDA_ARCH >= (\d+)(.*?)#endif", by_architecture),
    (r"#ifdef __CUDA(?:CC|_ARCH)__", "#if 1"),
    (re.escape(POLLING_LOOP), POLLING_LOOP.replace("++tries", "tries = simgpu::next_poll(tries)")),
]


def rewrite(source: Path) -> str:
    text = source.read_text(encoding="utf-8")
    if source.name == "signal.cuh" and POLLING_LOOP not in text:
        sys.exit(f"{source}: its loops have changed; a kernel that polls must call next_poll()")
    for pattern, replacement in RULES:
        text = re.sub(pattern, replacement, text, flags=re.DOTALL)
    prologue = '#include "simgpu/cuda_cpp.hpp"\n' if source.suffix == ".cu" else ""
    return f'{prologue}#line 1 "{source}"\n{text}'


if __name__ == "__main__":
    source, target = (Path(argument) for argument in sys.argv[1:])
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_text(rewrite(source), encoding="utf-8")
