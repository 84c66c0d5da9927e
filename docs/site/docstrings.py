"""An extension of Griffe that turns Tersum's plain docstrings into Markdown."""

from __future__ import annotations

import re
from typing import Any

import griffe  # type: ignore[import-not-found, unused-ignore]

ITEM = re.compile(r"([a-z_]+(?:, [a-z_]+)*): (.*)")
CODE_OR_MARKUP = re.compile(r"(`[^`]*`)|([*\[\]_])|<")


def escaped(line: str) -> str:
    """Patterns such as "*.bias" and names such as broadcast_ are no emphasis."""
    return CODE_OR_MARKUP.sub(lambda m: m[1] or (f"\\{m[2]}" if m[2] else "&lt;"), line)


def as_markdown(text: str) -> str:
    """A line "name: meaning" becomes an item of a list, and an indented paragraph stays code."""
    paragraphs = []
    for paragraph in text.split("\n\n"):
        if paragraph.startswith("    "):
            paragraphs.append(paragraph)
            continue
        parts: list[str] = []
        for line in paragraph.splitlines():
            begins = not parts or parts[-1].endswith(".")
            if begins and (item := ITEM.fullmatch(line)):
                parts.append(f"- **`{item[1]}`**: {escaped(item[2])}")
            elif not parts or (begins and parts[-1].startswith("- ") and line[0].isupper()):
                parts.append(escaped(line))
            else:
                parts[-1] += " " + escaped(line.strip())
        paragraphs += parts
    return "\n\n".join(paragraphs)


class PlainDocstrings(griffe.Extension):  # type: ignore[misc, unused-ignore]
    """Rewrites each docstring as it is read."""

    def on_instance(self, *, obj: Any, **_: Any) -> None:
        """Griffe calls it for every module, class, function and attribute."""
        if obj.docstring:
            obj.docstring.value = as_markdown(obj.docstring.value)
