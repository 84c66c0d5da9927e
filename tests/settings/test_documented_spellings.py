"""Every spelling of a setting that the manual, a README or the table itself shows is accepted."""

import os
import re
from pathlib import Path

import pytest
from settings_support import info
from tersum import _settings
from tersum._communicator import _configuration

ROOT = Path(__file__).parents[2]
ASSIGNMENT = re.compile(r"""\bTERSUM_([A-Z_]+)(?:=|"\]? ?[:=] (?="))("[^"]*"|'[^']*'|[^\s`]*)""")
# These stand for a value, or need a shell or the manual's plug-in.
NO_VALUE = re.compile(r"^[A-Z]{3,}$|[$<…]|\.\.\.|\.so\b|\babove\b")
FACTORS = {"": 1, "k": 2**10, "m": 2**20, "g": 2**30, "t": 2**40}
MILLISECONDS = {"ms": 1, "s": 1000, "min": 60_000, "h": 3_600_000}


@pytest.fixture(autouse=True)
def without_variables(monkeypatch):
    for name in [name for name in os.environ if name.startswith("TERSUM_")]:
        monkeypatch.delenv(name)


@pytest.fixture(scope="module")
def document():
    return info()[1]


def accept(name, value):
    with _configuration({name.lower(): value}):
        pass


def pages():
    folders = [one for one in ROOT.iterdir() if one.name != "build" and one.name[0] != "."]
    readmes = [page for folder in folders if folder.is_dir() for page in folder.rglob("README.md")]
    return [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *readmes]


def spellings_of(kind):
    """Returns the accepted values in a row of the manual's table of spellings."""
    page = (ROOT / "docs/reference/settings.md").read_text()
    (row,) = [line for line in page.splitlines() if line.startswith(f"| {kind} |")]
    found = re.findall(r"`([^`]+)`( is refused)?", row)
    values = [text for text, is_refused in found if not is_refused and "TERSUM_" not in text]
    assert len(values) >= 3
    return values


def number_and_unit(text):
    number, unit = re.fullmatch(r"([\d.]+(?:e\d+)?) ?(.*)", text.lower()).groups()
    return float(number), unit


def test_every_assignment_in_the_manual_and_the_readmes(document):
    library, package = (
        {row["variable"].removeprefix("TERSUM_") for row in document[key]}
        for key in ("settings", "python_variables")
    )
    found = {pair for page in pages() for pair in ASSIGNMENT.findall(page.read_text())}
    shown = [(name, value) for name, value in sorted(found) if not NO_VALUE.search(value)]
    assert sum(name in library for name, _ in shown) >= 15
    for name, value in shown:
        if name in library:
            accept(name, value)
        elif name in package:
            assert info(**{name: value})[1]["problems"] == []


def test_every_value_in_the_tables_own_texts(document):
    for row in document["settings"]:
        values, allowed = [row["default"]], row["allowed"]
        if row["type"] == "choice":
            values += allowed.split(", ")
        elif row["type"] == "algorithm":
            values += allowed.replace("or by size: ", "").split(", ")
        elif row["type"] == "link":
            values.append(allowed.partition(": ")[2])
        elif row["type"] in ("integer", "bytes", "milliseconds", "microseconds", "rate"):
            values += allowed.split()[0:3:2]
        if row["type"] == "bytes":
            values += re.findall(r"\b\d+[KMGT]\b", row["help"])
        for value in values:
            accept(row["variable"].removeprefix("TERSUM_"), value)


@pytest.mark.everyday
def test_the_table_of_spellings_gives_the_values_that_it_promises(monkeypatch):
    for text in spellings_of("bytes"):
        number, unit = number_and_unit(text)
        monkeypatch.setenv("TERSUM_SLICE_BYTES", text)
        assert _settings.number("TERSUM_SLICE_BYTES") == number * FACTORS[unit[:1]], text
    for text in spellings_of("times"):
        number, unit = number_and_unit(text)
        monkeypatch.setenv("TERSUM_TIMEOUT_MS", text)
        assert _settings.number("TERSUM_TIMEOUT_MS") == number * MILLISECONDS[unit], text
    for text in spellings_of("rates"):
        number, unit = number_and_unit(text)
        accept("RATE_LIMIT", text)
        assert _settings.spelling("TERSUM_RATE_LIMIT", text) == f"{number:g}{unit[0]}bit"
    for text in set(spellings_of("switches")) - {"info"}:
        monkeypatch.setenv("TERSUM_TORCH_OVERLAP", text)
        assert _settings.switch("TERSUM_TORCH_OVERLAP") is (text in ("1", "on", "true", "yes"))
