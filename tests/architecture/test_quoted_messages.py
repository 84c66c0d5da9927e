"""Every message that the manual's error tables and lists quote is in the source code."""

import re

from compatibility.compatibility_support import ROOT

SOURCES = "bench/perf cmake compressors cuda integrations scheduler scripts src transport"
SUFFIXES = ".cmake", ".cpp", ".cu", ".cuh", ".hpp", ".py", ".sh"
# The code inserts a value into these quotes. Each "..." marks such a place.
WITH_VALUES = {
    "cannot reach rank 0": '" cannot reach " + ... root_name = "rank 0"',
    'accumulation="local" saves nothing yet': 'accumulation="..." saves nothing yet',
    "unknown setting; did you mean": "unknown setting; ... did you mean",
    "MB of /dev/shm are free": "MB of {folder} are free",
    "nvcc of CUDA X.Y refuses": "nvcc of CUDA ${CUDAToolkit_VERSION} refuses",
    "needs 7.5 or newer": "and Tersum needs ... or newer: keep the tensors on the CPU",
    "CUDA_DEVICE_MAX_CONNECTIONS=1": "{_QUEUES}=1",
}
# These come from Python or the dynamic loader, or are examples of input.
NOT_FROM_TERSUM = re.compile(r"No module named|'numpy'|libtersum\.so|version GLIBCXX|1,500")


def quotes(page):
    """Yields the code spans that begin the rows of error tables and the items of error lists."""
    text = page.read_text(encoding="utf-8")
    for table in re.findall(r"(?m)^(?:\|.*\n)+", text):
        header, _, *rows = (re.split(r"(?<!\\)\|", row)[1] for row in table.splitlines())
        if re.search("message|warning|symptom", header):
            yield from re.findall(r"`(.+?)`", " ".join(rows))
    for section in re.findall(r"(?ms)^## Errors\n(.*?)(?=^## |\Z)", text):
        yield from re.findall(r"(?m)^- `([^`]+)`:", section)


def source_text():
    """Returns all source code, with the string literals of adjacent lines joined."""
    files = (file for folder in SOURCES.split() for file in (ROOT / folder).rglob("*"))
    text = "\n".join(file.read_text(encoding="utf-8") for file in files if file.suffix in SUFFIXES)
    return re.sub(r"""["']\s*\n\s*f?["']""", "", text).replace('\\"', '"')


def test_the_quoted_messages_are_in_the_code():
    pages = [*ROOT.glob("docs/guide/*.md"), *ROOT.glob("docs/reference/*.md")]
    quoted = {(page.name, quote) for page in pages for quote in quotes(page)}
    code = source_text()

    def is_in_code(quote):
        parts = re.split(r"…|\.\.\.", WITH_VALUES.get(quote, quote))
        return NOT_FROM_TERSUM.match(quote) or all(part.strip() in code for part in parts)

    assert len(quoted) > 100 and WITH_VALUES.keys() <= {quote for _, quote in quoted}
    assert [(page, quote) for page, quote in sorted(quoted) if not is_in_code(quote)] == []
