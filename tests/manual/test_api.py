"""Every public Python name stands in the site, with its signature and a description.

scripts/docs.sh runs this with the site's own Python, which imports none of the sources.
"""

import re
from pathlib import Path

import griffe
import pytest

ROOT = Path(__file__).parents[2]
# Each public module, and its page.
MODULES = {
    "tersum": "python",
    "tersum.torch": "torch-api",
    "tersum.transformers": "torch-api",
    "tersum.accelerate": "torch-api",
    "tersum.lightning": "torch-api",
    "tersum.torchft": "torch-api",
    "tersum.jax": "jax",
    "tersum.horovod": "horovod",
    "tersum.horovod.torch": "horovod",
    "tersum.horovod.torch.elastic": "horovod",
    "tersum.horovod.tensorflow": "horovod",
    "tersum.horovod.keras": "horovod",
}


@pytest.fixture(scope="module")
def package():
    return griffe.load("tersum", search_paths=[ROOT / "integrations"], allow_inspection=False)


def public_names(module):
    """Those of __all__; without it, all that the module takes from Tersum, but for modules."""
    if module.exports:
        return module.exports
    own = [m for m in module.members.values() if m.is_alias and m.target_path.startswith("tersum")]
    return [member.name for member in own if member.name[0] != "_"]


def faults(member, html, tables):
    """What the site lacks of one name. A row of the page's own tables may describe it."""
    heading = rf'<h\d id="{re.escape(member.path)}"'
    entry = re.search(rf'{heading}(.*?)<div class="doc doc-contents[^>]*>\s*<(/?\w+)', html, re.S)
    if not (entry and entry[2] in ("p", "ul")) and not re.search(rf"`{member.name}[`(]", tables):
        yield f"{member.path} has no description"
    is_class = member.kind is griffe.Kind.CLASS
    if member.kind is griffe.Kind.FUNCTION or (is_class and len(member.parameters) > 1):
        signature = re.sub(r"<[^>]*>", " ", entry[1].partition("doc-signature")[2]) if entry else ""
        wanted = {member.name, *(parameter.name for parameter in member.parameters)}
        if wanted - {"self", "cls"} - set(re.findall(r"\w+", signature)):
            yield f"{member.path} has no signature"
    if is_class:
        for name, method in member.members.items():
            if name[0] != "_" and method.is_function:
                yield from faults(method, html, tables)


@pytest.mark.parametrize("name", MODULES)
def test_each_public_name_is_in_the_site(package, name):
    page = MODULES[name]
    html = (ROOT / f"build/site/reference/{page}.html").read_text(encoding="utf-8")
    text = (ROOT / f"docs/reference/{page}.md").read_text(encoding="utf-8")
    tables = "\n".join(re.findall(r"^\|.*", text, re.M))
    module = package.modules_collection[name]
    names = public_names(module)
    assert names
    assert not "\n".join(fault for n in names for fault in faults(module[n], html, tables))


def test_no_public_module_is_left_out():
    found = {f"tersum.{path.stem}" for path in (ROOT / "integrations/tersum").glob("[a-z]*")}
    no_interfaces = {"tersum.py", "tersum.check", "tersum.compare"}  # py.typed, and two programs
    assert found - no_interfaces <= MODULES.keys()


def test_each_compressor_has_its_definition():
    table = (ROOT / "docs/reference/compressors.md").read_text(encoding="utf-8")
    names = re.findall(r"^\| `([^`]+)`", table.partition("<!-- compressors:end")[0], re.M)
    html = (ROOT / "build/site/design/methods.html").read_text(encoding="utf-8")
    headings = re.findall(r"\w+", " ".join(re.findall(r"<h2[^>]*>([^<]*)", html)))
    assert names and set(names) <= set(headings)
