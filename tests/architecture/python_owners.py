"""Checks that some jobs stay with their owners in docs/design/attaching.md and python.md.

architecture.py runs this check. It looks for the names without which a module cannot do the job.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

PACKAGE = "integrations/tersum/torch"
FOLDERS = "_attach", "_launcher"


class Rule(NamedTuple):
    """Says which modules may use some names."""

    words: str
    owners: tuple[str, ...]  # the beginnings of their paths
    names: str  # a pattern for the end of a dotted name. It is followed by () if it is called.


_DRIVER = "only the driver starts or orders a collective of a decision"
_CALLS = "all_gather|all_reduce|all_to_all|barrier|broadcast|gather|reduce|scatter|send|recv"
RULES = [
    Rule(
        _DRIVER,
        ("_attach/driver/",),
        rf"Voters|Decision|Survey|_trial\.run|gather_weights|require_same(_variables|_method)?"
        rf"|all_gather_json|\w*Attachment\(\)|dist\.({_CALLS})\w*",
    ),
    # An Attachment makes these calls, and only the driver makes an Attachment.
    Rule(_DRIVER, ("_attach/compressed.py", "_attach/synced.py"), r"compress\(\)|sync\(\)"),
    Rule(_DRIVER, ("_attach/driver/", "_attach/attachment.py"), r"_groups\.gather"),
    Rule(
        "only the driver changes a model's state", ("_attach/driver/__init__.py",), r"\w+\.state="
    ),
    Rule(
        "only the policy reads the environment",
        ("_attach/policy.py",),
        r"environb?|getenvb?",
    ),
]


# This rule holds for all of tersum.torch.
FRAMEWORKS = Rule(
    "only the frameworks' folders ask which framework a model has",
    ("_frameworks/",),
    r"(?<!self\.)(?<!member\.)is_(deepspeed|fsdp1|sharded)|Ddp|Fsdp[12]|DeepSpeed(Engine)?"
    r"|(Distributed|FullySharded)DataParallel|FSDPModule",
)


def _uses(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yields the line and the text of each name, with () after a call and = after a target."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            yield node.lineno, f"{ast.unparse(node.func)}()"
        elif isinstance(node, (ast.Name, ast.Attribute)):
            yield node.lineno, ast.unparse(node) + "=" * isinstance(node.ctx, ast.Store)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.lineno, f"{node.module}.{one.name}") for one in node.names)


def check(root: Path) -> Iterator[tuple[str, int, str]]:
    """Yields the file, line and description of each violation."""
    for path in sorted((root / PACKAGE).rglob("*.py")):
        name, text = path.relative_to(root / PACKAGE).as_posix(), path.read_text(encoding="utf-8")
        attaches = name.startswith(FOLDERS) or path.name == "attach.py"
        if attaches and (length := len(text.splitlines())) > 400:
            yield f"{PACKAGE}/{name}", length, "a file in this folder has at most 400 lines"
        rules = [*RULES, FRAMEWORKS] if attaches else [FRAMEWORKS]
        rules = [rule for rule in rules if not name.startswith(rule.owners)]
        for line, use in sorted(set(_uses(ast.parse(text)))):
            for rule in rules:
                if re.search(rf"(^|\.)({rule.names})$", use):
                    yield f"{PACKAGE}/{name}", line, f"{rule.words}, and this uses {use}"
