"""Hooks of MkDocs: what the site takes from outside docs/.

Pages link by their paths in the repository, so that they also read well there.
"""

from __future__ import annotations

import logging
import os
import re
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File  # type: ignore[import-not-found, unused-ignore]

ROOT = Path(__file__).resolve().parents[2]
HEADERS = "reference/headers"
# Where files and folders of the repository stand in the site.
PLACES = {
    "docs": "",
    "bench/results": "results",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "SECURITY.md": "security.md",
}
FENCE_OR_LINK = re.compile(r"^```.*?^```|(!?)\[([^\[\]]*)\]\(([^):\s]+)\)", re.S | re.M)

log = logging.getLogger("mkdocs.hooks")


def place_of(path: Path) -> Path | None:
    """Where a file is in the site, if it is."""
    for source, place in PLACES.items():
        if path.is_relative_to(ROOT / source) and path.suffix in (".md", ".svg", ".txt", ".csv"):
            return place / path.relative_to(ROOT / source)
    return None


def on_files(files: Any, config: Any) -> Any:
    """Adds the files of PLACES, and what Doxygen makes of the headers."""
    for source in PLACES.keys() - {"docs"}:
        for path in (ROOT / source, *(ROOT / source).rglob("*")):
            if place := place_of(path):
                files.append(File.generated(config, str(place), abs_src_path=str(path)))
    with tempfile.TemporaryDirectory() as folder:
        settings = (ROOT / "docs/site/Doxyfile").read_text(encoding="utf-8")
        settings += f'HTML_OUTPUT = "{folder}"\n'
        subprocess.run(["doxygen", "-"], input=settings, text=True, cwd=ROOT, check=True)
        for path in filter(Path.is_file, Path(folder).rglob("*")):
            name = f"{HEADERS}/{path.relative_to(folder)}"
            files.append(File.generated(config, name, content=path.read_bytes()))
    return files


def definitions() -> str:
    """A section for each compressor, from the comment with which its file begins."""
    sections = {}
    for path in (ROOT / "compressors").rglob("*.cpp"):
        text = path.read_text(encoding="utf-8")
        found = re.match(r"// (.*?): (.*(?:\n// .*)*)\n//\n((?://.*\n)+)", text)
        if found and re.match(r"// (Columns|Operator|Source) ", found[3]):
            name, summary, body = (re.sub(r"(?m)^// ?", "", part) for part in found.groups())
            summary = f"{summary[0].upper()}{summary[1:]} See `{path.relative_to(ROOT)}`."
            sections[name] = f"## {name}\n\n{summary}\n\n```text\n{body}```\n"
    return "\n".join(sections[name] for name in sorted(sections, key=lambda n: (n[0] == "+", n)))


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Fills the markers in. A link to a file that is not in the site becomes that file's path."""
    folder = Path(page.file.abs_src_path).parent

    def link(found: re.Match[str]) -> str:
        name, sign, anchor = (found[3] or "").partition("#")
        if not name:
            return found[0]
        target = (folder / name).resolve()
        if place := place_of(target):
            relative = os.path.relpath(place, Path(page.file.src_uri).parent)
            return f"{found[1]}[{found[2]}]({relative}{sign}{anchor})"
        if not target.exists():
            log.warning("%s links to %s, which does not exist", page.file.src_uri, name)
        path = os.path.relpath(target, ROOT)
        return f"`{path}`" if found[2] == path else f"{found[2]} (`{path}`)"

    markdown = FENCE_OR_LINK.sub(link, markdown)
    if "<!-- definitions -->" in markdown:
        markdown = markdown.replace("<!-- definitions -->", definitions())
    return markdown.replace(
        "<!-- headers -->",
        "See the generated reference of [C++](headers/annotated.html) "
        "and [C](headers/globals_func.html).",
    )
