"""Hooks of pytest that give the mark `everyday` to the tests in everyday.txt.

`pytest -m everyday` runs them all in one process, which imports PyTorch once.
"""

from pathlib import Path

import pytest

HERE = Path(__file__).absolute().parent


def _read_list():
    """Returns the marks of each pair of a file and a test's name."""
    found, file, marks = {}, None, []
    for line in (HERE / "everyday.txt").read_text().splitlines():
        if line.startswith(" "):
            found[file, line.strip()] = ["everyday", *marks]
        elif line and not line.startswith("#"):
            name, *marks = line.split()
            file = HERE / name
    return found


LISTED = _read_list()
_unseen = set(LISTED)


def pytest_ignore_collect(collection_path, config):
    """Other files are not even imported, because some need frameworks."""
    if config.getoption("markexpr") != "everyday":
        return None
    is_needed = any(file.is_relative_to(collection_path) for file, _ in LISTED)
    return None if is_needed else True


def pytest_itemcollected(item):
    for name in item.name, item.name.partition("[")[0]:
        for mark in LISTED.get((item.path, name), []):
            item.add_marker(mark)
        _unseen.discard((item.path, name))


def pytest_collection_finish(session):
    config = session.config
    is_whole = config.getoption("markexpr") == "everyday" and config.args == ["."]
    if is_whole and _unseen and not session.testsfailed:
        names = ", ".join(sorted(f"{file.name}::{name}" for file, name in _unseen))
        raise pytest.UsageError(f"tests/everyday.txt names tests that do not exist: {names}")
