"""Checks that the links of all Markdown pages lead somewhere, and that the paths in them exist.

usage: links.py ROOT
"""

import re
import sys
from pathlib import Path

FOLDERS = "bench cmake compressors cuda docs examples include integrations scheduler scripts src"
PATH = re.compile(rf"(?<![\w./-])(?:{FOLDERS.replace(' ', '|')}|tests|transport)/[\w./-]*\w\.\w+\b")


def pages(root):
    yield from root.glob("*.md")
    for folder in [*FOLDERS.split(), "tests", "transport"]:
        yield from (root / folder).rglob("*.md")


def prose(page):
    return re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.S | re.M)


def anchors(page):
    """The anchors that GitHub gives the headings."""
    headings = re.findall(r"^#+ (.*)", prose(page), re.M)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def problems(root, page):
    for target in re.findall(r"\]\(([^):\s]+)\)", prose(page)):
        name, _, anchor = target.partition("#")
        file = page.parent / name if name else page
        is_generated = anchor.startswith("tersum.")  # of the API: scripts/docs.sh checks these
        if not file.exists() or (anchor and not is_generated and anchor not in anchors(file)):
            yield f"links to {target}, which does not exist"
    for path in PATH.findall(page.read_text(encoding="utf-8")):
        if not any((base / path).exists() for base in (root, page.parent, root / "cuda")):
            yield f"names {path}, which does not exist"


def main():
    root = Path(sys.argv[1])
    found = [
        f"{page} {problem}" for page in sorted(pages(root)) for problem in problems(root, page)
    ]
    print(*found, f"{len(found)} broken links and paths", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
