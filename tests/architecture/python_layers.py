"""Checks the imports of the Python package against the layers in docs/design/python.md.

architecture.py runs this check. All imports count, also those inside functions, those under
TYPE_CHECKING, and calls of import_module() with a literal name.
"""

from __future__ import annotations

import ast
import fnmatch
import graphlib
import importlib.util
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

PAGE = "docs/design/python.md"
PACKAGE = "integrations/tersum"


class Layer(NamedTuple):
    """One row of the table of layers."""

    name: str
    groups: list[list[str]]  # for each entry, the full names of its modules and packages
    tests: list[str]  # its folders below tests/

    @property
    def entries(self) -> list[str]:
        return [name for group in self.groups for name in group]


def read_layers(root: Path) -> list[Layer]:
    """Returns the layers, lowest first.

    An entry with * stands for the modules that it matches, unless a longer entry matches them too.
    """
    text = (root / PAGE).read_text(encoding="utf-8")
    table = text.split("<!-- layers:begin -->")[1].split("<!-- layers:end -->")[0]
    rows = []
    for row in table.strip().splitlines()[2:]:
        _, name, *cells = row.split("|")
        folder, entries, tests = (re.findall(r"`([^`]+)`", cell) for cell in cells[:3])
        rows.append((name.strip(), [(folder[0] + e).replace("/", ".") for e in entries], tests))
    by_length = sorted((entry for _, entries, _ in rows for entry in entries), key=len)
    modules = [_name_of(path, root) for path in sorted((root / PACKAGE).rglob("*.py"))]
    longest = {name: entry for entry in by_length for name in fnmatch.filter(modules, entry)}

    def expanded(entry: str) -> list[str]:
        matched = [name for name in modules if longest.get(name) == entry]
        return matched if "*" in entry and matched else [entry]

    return [Layer(name, list(map(expanded, entries)), tests) for name, entries, tests in rows]


def _name_of(path: Path, root: Path) -> str:
    return ".".join(path.relative_to(root / "integrations").with_suffix("").parts)


def _imported_names(path: Path, package: str) -> Iterator[tuple[str, int]]:
    """Yields each dotted name that the file imports, with its line."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            yield from ((f"{base}.{alias.name}", node.lineno) for alias in node.names)
        elif isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant):
            if ast.unparse(node.func).endswith(("import_module", "__import__")):
                yield importlib.util.resolve_name(str(node.args[0].value), package), node.lineno


def read_imports(root: Path) -> dict[str, dict[str, int]]:
    """Returns the modules that each module imports, with the lines. Packages end in __init__."""
    paths = {_name_of(path, root): path for path in sorted((root / PACKAGE).rglob("*.py"))}
    imports: dict[str, dict[str, int]] = {module: {} for module in paths}
    for module, path in paths.items():
        for name, line in _imported_names(path, module.rpartition(".")[0]):
            owner = name.rpartition(".")[0]
            candidates = name, f"{name}.__init__", owner, f"{owner}.__init__"
            target = next((one for one in candidates if one in paths), module)
            if target != module:
                imports[module].setdefault(target, line)
    return imports


def check(root: Path) -> Iterator[tuple[str, int, str]]:
    """Yields the file, line and description of each violation."""
    order = [group for layer in read_layers(root) for group in layer.groups]
    imports = read_imports(root)

    def file_of(module: str) -> str:
        return f"integrations/{module.replace('.', '/')}.py"

    layers = {
        module: index
        for module in imports
        for index, group in enumerate(order)
        if any(f"{module}.".startswith(f"{entry}.") for entry in group)
    }
    for index, (entry, *_) in enumerate(order):
        if index not in layers.values():
            yield PAGE, 1, f"the table of layers has {entry}, which does not exist"
    for module, targets in imports.items():
        if module not in layers:
            yield file_of(module), 1, f"this module is not in the table of layers in {PAGE}"
            continue
        for target, line in targets.items():
            if layers.get(target, -1) > layers[module]:
                own = next(e for e in order[layers[module]] if f"{module}.".startswith(f"{e}."))
                yield file_of(module), line, f"{own} must not import {target}, which is above it"
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        circle = error.args[1][::-1]
        line = imports[circle[0]][circle[1]]
        yield file_of(circle[0]), line, f"the imports form a circle: {' -> '.join(circle)}"


def check_tests(root: Path) -> Iterator[tuple[str, int, str]]:
    """Yields a violation for each layer without tests, and for tests without a layer."""
    layers, tests = read_layers(root), root / "tests"
    for layer in layers:
        if not layer.tests:
            yield PAGE, 1, f"the layer '{layer.name}' names no folder of tests"
        for folder in layer.tests:
            if not any(any((tests / folder).glob(one)) for one in ("test_*.py", "CMakeLists.txt")):
                yield PAGE, 1, f"the layer '{layer.name}' names tests/{folder}, which has no tests"
    named = {tests / folder for layer in layers for folder in layer.tests}
    for top in "torch", "frameworks":
        for folder in sorted({path.parent for path in (tests / top).rglob("test_*.py")} - named):
            yield folder.relative_to(root).as_posix(), 1, f"no layer in {PAGE} names this folder"
