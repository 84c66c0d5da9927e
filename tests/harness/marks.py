"""The pytest hooks that assign each test to a tier: everyday, ci or long.

A test without a mark belongs to the ci tier. `pytest --tier NAME` runs one tier, and without that
option pytest runs every test that it is given. tests/README.md describes the arguments of a mark:

    @pytest.mark.everyday(only=["ddp-ab"])
    @pytest.mark.long(but=["fsdp2-*"])
    @pytest.mark.ci(on="gpus")
"""

import fnmatch
import json
import os
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
TIERS = "everyday", "ci", "long"
GPU_ONLY_FOLDERS = "simgpu", "torch/gpu"  # Their marks need no on="gpus".
SKIPPED = 77  # The exit status that CTest counts as a skip.


def pytest_addoption(parser):
    parser.addoption("--tier", choices=TIERS, help="run only the tests of this tier")
    parser.addoption(
        "--device",
        default="cpu",
        choices=["cpu", "simgpu", "cuda"],
        help="where the ranks keep their tensors",
    )


def _folder(path):
    """Returns the folder of a test file, relative to tests/."""
    return os.path.relpath(Path(path).resolve().parent, TESTS)


def _matches(item, pattern):
    """Returns whether the id of the item's parameters matches the pattern."""
    return fnmatch.fnmatchcase(item.name.partition("[")[2].removesuffix("]"), pattern)


def _narrow(mark, items):
    """Removes a mark from the cases of one function that its `only` or `but` excludes."""
    patterns = mark.kwargs.get("only") or mark.kwargs["but"]
    for pattern in patterns:
        if not any(_matches(item, pattern) for item in items):
            name = items[0].originalname
            pytest.fail(f"The mark {mark.name} names '{pattern}', which {name} lacks.", False)
    for item in items:
        if any(_matches(item, pattern) for pattern in patterns) != ("only" in mark.kwargs):
            item.own_markers.remove(mark)


def _check_arguments(mark):
    """Fails the collection if a tier's mark has an argument that would be ignored."""
    unknown = mark.kwargs.keys() - {"only", "but", "variants", "on"}
    is_wrong_device = "on" in mark.kwargs and (mark.kwargs["on"], mark.name) not in (
        ("gpus", "ci"),
        ("gpus", "long"),
    )
    if mark.args or unknown or is_wrong_device:
        pytest.fail(f"The mark {mark.name} has invalid arguments: see tests/README.md.", False)


def _move_variants_to_long(items):
    """Keeps the everyday cases of one function in their tier, or else its first case."""
    kept = [item for item in items if item.get_closest_marker("everyday")] or items[:1]
    for item in items:
        if item not in kept:
            item.add_marker(pytest.mark.long)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(obj):
    items = yield
    if not (isinstance(items, list) and items):
        return items
    for mark in items[0].iter_markers():
        if mark.name in TIERS:
            _check_arguments(mark)
    own_marks = getattr(obj, "pytestmark", ())
    for mark in own_marks:
        if mark.kwargs.keys() & {"only", "but"}:
            _narrow(mark, items)
    is_overruled = any(
        mark.name != "everyday"
        and mark.name in TIERS
        and not mark.kwargs.keys() & {"on", "variants"}
        for mark in own_marks
    )
    if not is_overruled and any("variants" in mark.kwargs for mark in items[0].iter_markers()):
        _move_variants_to_long(items)
    return items


def tier_of(item, device):
    """Returns the tier in which the test runs on this device, or None if it never does.

    The marks of a function overrule those of its file. Among several, the earliest tier wins.
    """
    on = None if device == "cpu" or _folder(item.path) in GPU_ONLY_FOLDERS else "gpus"
    for node in reversed(item.listchain()):
        marks = (mark for mark in node.own_markers if "variants" not in mark.kwargs)
        names = {mark.name for mark in marks if mark.kwargs.get("on") == on}
        if tier := next((tier for tier in TIERS if tier in names), None):
            return tier
    return None if on else "ci"


def pytest_configure(config):
    """Under `scripts/test.sh --changed`, keeps only the files that its plan has chosen."""
    if "CHOSEN_TESTS" not in os.environ:
        return
    plan = json.loads(os.environ.pop("CHOSEN_TESTS"))  # A test may start another pytest.
    folders = plan["whole"] + (plan["quick"] if config.getoption("tier") == "everyday" else [])
    config.args[:] = [file for file in config.args if _folder(file) in folders]


def pytest_collection_modifyitems(config, items):
    if tier := config.getoption("tier"):
        tiers = {item: tier_of(item, config.getoption("device")) for item in items}
        config.hook.pytest_deselected(items=[item for item in items if tiers[item] != tier])
        items[:] = [item for item in items if tiers[item] == tier]


def pytest_sessionfinish(session, exitstatus):
    """Makes CTest skip a suite that has no test in its tier."""
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.getoption("tier"):
        session.exitstatus = SKIPPED
