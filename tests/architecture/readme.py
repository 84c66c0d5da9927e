"""Checks that the manual tells the truth: the example of docs/reference/cpp.md is a part of examples/quick_start.cpp, tables of settings
and compressors are those of tersum-info, and docs/design/methods.md has every compressor.

usage: readme.py ROOT TERSUM_INFO [--update]     --update writes the tables
"""

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

TABLES = {"settings": "docs/reference/settings.md", "presets": "docs/guide/choosing.md", "compressors": "docs/reference/compressors.md"}


def block(text, name):
    """Text between <!-- name:begin --> and <!-- name:end -->."""
    match = re.search(rf"<!-- {name}:begin -->\n(.*?)<!-- {name}:end -->", text, re.S)
    if not match:
        sys.exit(f"no block <!-- {name}:begin --> ... <!-- {name}:end -->")
    return match.group(1)


def shortened(settings):
    """The table of settings with a star for "must agree", and without what the page's spellings say."""
    rows = ["| variable | default | allowed | meaning |", "|---|---|---|---|"]
    for row in settings.splitlines()[2:]:
        variable, default, allowed, must_agree, meaning = row[2:-2].split(" | ")
        allowed = re.sub(r"^(integer|choice|bytes|m\w+seconds): |, no control .*| \(suffixes .*", "", allowed)
        star = r"\*" if must_agree == "yes" else ""
        rows.append(f"| {variable}{star} | {default} | {allowed} | {meaning} |")
    return "\n".join(rows) + "\n"


def tables(tool):
    """The manual's tables, from the tool's Markdown without any setting of this process's environment."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith("TERSUM_")}
    printed = subprocess.run([tool, "--markdown"], env=environment, check=True, capture_output=True, text=True).stdout
    settings = block(printed, "settings")
    return printed.replace(settings, shortened(settings))


def code(text):
    """Code without indentation and empty lines at its ends."""
    return textwrap.dedent(text).strip()


def problems(root, tool):
    """What the manual says and is not so."""
    page = (root / "docs/reference/cpp.md").read_text(encoding="utf-8")
    printed = tables(tool)
    for name, path in TABLES.items():
        if block((root / path).read_text(encoding="utf-8"), name) != block(printed, name):
            yield f"the table of {name} in {path} is not what tersum-info --markdown prints; run this with --update"
    example = re.search(r"```cpp\n(.*?)```", block(page, "example"), re.S)
    source = (root / "examples/quick_start.cpp").read_text(encoding="utf-8")
    plain = [line.strip() for line in source.splitlines()]
    wanted = [line.strip() for line in code(example.group(1)).splitlines()]
    if not any(plain[i:i + len(wanted)] == wanted for i in range(len(plain))):
        yield "the example in docs/reference/cpp.md is not a part of examples/quick_start.cpp"
    methods = (root / "docs/design/methods.md").read_text(encoding="utf-8")
    for name in re.findall(r"^\| (`[^`]+`)", block(printed, "compressors"), re.M):
        if name not in "".join(re.findall(r"^\|[^|]*", methods, re.M)):
            yield f"docs/design/methods.md has no row for {name}"


def update(root, tool):
    """Writes the tool's tables."""
    printed = tables(tool)
    for name, path in TABLES.items():
        begin, end = f"<!-- {name}:begin -->\n", f"<!-- {name}:end -->"
        before, after = (root / path).read_text(encoding="utf-8").split(begin, 1)
        (root / path).write_text(before + begin + block(printed, name) + end + after.split(end, 1)[1], encoding="utf-8")


def main():
    root, tool = Path(sys.argv[1]), sys.argv[2]
    if "--update" in sys.argv:
        update(root, tool)
    found = list(problems(root, tool))
    for problem in found:
        print(problem)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
