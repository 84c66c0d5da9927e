"""Hooks of pytest for the marks that say when a test runs. pyproject.toml lists these marks.

A mark on a function may choose among its parameters. It takes their ids, or patterns as in a shell:

    @pytest.mark.everyday(only=["ddp-ab"])
    @pytest.mark.soak(but=["fsdp2-*"])
"""

import fnmatch
import json
import os
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
SKIPPED = 77  # the exit status that CTest counts as a skip


def _has(item, pattern):
    """Returns whether the id of the item's parameters fits the pattern."""
    return fnmatch.fnmatchcase(item.name.partition("[")[2].removesuffix("]"), pattern)


def _narrow(mark, items):
    """Takes a mark away from those items of one function that it does not choose."""
    patterns = mark.kwargs.get("only") or mark.kwargs["but"]
    for pattern in patterns:
        if not any(_has(item, pattern) for item in items):
            name = items[0].originalname
            pytest.fail(f"The mark {mark.name} names '{pattern}', which {name} lacks.", False)
    for item in items:
        if any(_has(item, pattern) for pattern in patterns) != ("only" in mark.kwargs):
            item.own_markers.remove(mark)


def _keep_one_case_in_ci(items):
    """Makes soak tests of the cases of one function, but for its everyday ones or its first."""
    kept = [item for item in items if item.get_closest_marker("everyday")] or items[:1]
    for item in items:
        if item not in kept and item.get_closest_marker("one_case_in_ci"):
            item.add_marker(pytest.mark.soak(long=True))


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(obj):
    items = yield
    if isinstance(items, list):
        marks = getattr(obj, "pytestmark", ())
        for mark in marks:
            if mark.kwargs.keys() & {"only", "but"}:
                _narrow(mark, items)
        if not any(mark.name == "soak" for mark in marks):
            _keep_one_case_in_ci(items)
    return items


def _is_left_to_a_release(item):
    """An everyday test runs in CI, also in a file of soak tests."""
    return item.get_closest_marker("soak") and not item.get_closest_marker("everyday")


def _samples_of_soak_tests(items):
    """Returns the first case of each soak test whose mark is plain.

    With `only` or `but` CI has some of its cases, and with `long` even one takes too long.
    """
    firsts = {}
    for item in filter(_is_left_to_a_release, items):
        marks = list(item.iter_markers("soak"))
        if not any(mark.kwargs.get(name) for mark in marks for name in ("only", "but", "long")):
            firsts.setdefault(item.nodeid.partition("[")[0], item)
    return set(firsts.values())


def pytest_collection_modifyitems(config, items):
    """Keeps the tests that `scripts/test.sh --changed` has chosen, if that is running."""
    if "CHOSEN_TESTS" not in os.environ:
        return
    chosen = json.loads(os.environ.pop("CHOSEN_TESTS"))  # A test may start another pytest.
    samples = _samples_of_soak_tests(items)

    def is_chosen(item):
        folder = os.path.relpath(item.path.resolve().parent, TESTS)
        if _is_left_to_a_release(item):
            return folder in chosen["sampled"] and item in samples
        is_quick = item.get_closest_marker("everyday") or item.get_closest_marker("quick")
        return folder in chosen["whole"] or (folder in chosen["quick"] and is_quick)

    config.hook.pytest_deselected(items=[item for item in items if not is_chosen(item)])
    items[:] = filter(is_chosen, items)


def pytest_sessionfinish(session, exitstatus):
    """A suite of CTest is skipped if the marks leave none of its tests."""
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.getoption("markexpr"):
        session.exitstatus = SKIPPED
