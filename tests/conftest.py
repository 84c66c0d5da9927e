"""Fixtures of the tests that pytest runs. The package `tersum` must be on Python's path."""

import functools
import os
import re
from pathlib import Path

import pytest
from marks import (  # noqa: F401
    pytest_addoption,
    pytest_collection_modifyitems,
    pytest_configure,
    pytest_pycollect_makeitem,
    pytest_sessionfinish,
)
from rank_processes import has_own_backend, run_ranks

# The hub's client raises an OverflowError for the very long timeouts that some mirrors set.
os.environ["HF_HUB_ETAG_TIMEOUT"] = "60"


def _tell_progress(words):
    """scripts/common/progress.sh prints what stands in the files of its folder."""
    folder = Path(os.environ.get("PROGRESS_FOLDER", os.devnull))
    if folder.is_dir():
        (folder / str(os.getpid())).write_text(words)


def pytest_runtest_logstart(nodeid):
    _tell_progress(nodeid.rpartition("tests/")[2])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call):
    """With an old PyTorch, skips a test that fails because Tersum asks for a newer one."""
    report = yield
    if report.failed and not has_own_backend():
        words = " ".join(f"{call.excinfo.value} {report.longreprtext}".split())
        if refusal := re.search(r"needs PyTorch [\d.]+ or newer, and this is", words):
            report.outcome, report.longrepr = "skipped", (*report.location[:2], refusal[0])
    return report


def pytest_unconfigure():
    _tell_progress("")


@pytest.fixture(scope="session")
def device(request):
    """The type of the device that the tests run on."""
    return request.config.getoption("--device")


@pytest.fixture(scope="session")
def job(device):
    """run_ranks() on that device."""
    return functools.partial(run_ranks, device=device)
