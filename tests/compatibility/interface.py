"""What a build offers by name: Python's functions and arguments, flags, variables, methods.

usage: interface.py FOLDER_OF_PROGRAMS...     prints it as JSON, for the package on PYTHONPATH
"""

import importlib
import inspect
import json
import os
import re
import shutil
import sys
from pathlib import Path

from compatibility_support import run

MODULES = ["tersum", "tersum.torch", "tersum.horovod.torch", "tersum.horovod.torch.elastic"]
ADAPTERS = [
    f"tersum.{name}" for name in ("accelerate", "jax", "lightning", "torchft", "transformers")
]
PROGRAMS = ["tersum-run", "tersum-info", "tersum-perf", "tersum-plan", "tersum-server"]
PROGRAMS += ["tersum-nccl-tests", "tersum-status", "horovodrun"]


def recorded():
    """Returns what the releases have offered, by commit. A record covers all earlier releases."""
    files = sorted(Path(__file__).parent.glob("interface-*.json"))
    return {file.stem.removeprefix("interface-"): json.loads(file.read_text()) for file in files}


def parameters_of(function):
    """As in a signature, but with "=" alone for a default value: ["model", "rules=", "*", ...]."""
    words = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.kind == parameter.KEYWORD_ONLY and not any(w[0] == "*" for w in words):
            words.append("*")
        stars = {parameter.VAR_POSITIONAL: "*args", parameter.VAR_KEYWORD: "**keywords"}
        optional = "" if parameter.default is parameter.empty else "="
        words.append(stars.get(parameter.kind, parameter.name + optional))
    return words


def is_ours(value):
    return str(getattr(value, "__module__", "")).startswith("tersum")


def is_for_the_framework(kind, member):
    """Programs do not call the hooks of an adapter."""
    bases = [base for base in kind.__mro__ if not is_ours(base)]
    is_hook = member == "join" or any(hasattr(base, member) for base in bases)
    return kind.__module__ in ADAPTERS and member != "__init__" and is_hook


def python_names(modules=MODULES):
    """Parameters by public name; None for what is no function."""
    names = {}
    for module in map(importlib.import_module, modules):
        for name in getattr(module, "__all__", None) or dir(module):
            value = getattr(module, name)
            if name.startswith("_") or not is_ours(value):
                continue
            members = {f"{module.__name__}.{name}": value}
            for member in dir(value) if inspect.isclass(value) else ():
                inner = getattr(value, member)
                is_public = member == "__init__" or not member.startswith("_")
                is_public = is_public and not is_for_the_framework(value, member)
                if is_public and (is_ours(inner) or isinstance(inner, property)):
                    members[f"{module.__name__}.{name}.{member}"] = inner
            for path, thing in members.items():
                names[path] = parameters_of(thing) if inspect.isfunction(thing) else None
    return names


def accepts(now, before):
    """Whether parameters `now` take every call that parameters `before` took."""

    def positional(words):
        return words[: next((i for i, word in enumerate(words) if word[0] == "*"), len(words))]

    bare = [[word.rstrip("=") for word in positional(words)] for words in (now, before)]
    required = {word for word in now if not word.endswith("=") and word[0] != "*"}
    kept = {word.rstrip("=") for word in before if word != "*"} <= {w.rstrip("=") for w in now}
    return kept and bare[0][: len(bare[1])] == bare[1] and required <= set(before)


def broken_names(offered, modules=MODULES):
    """What `offered` has in these modules, and today's package lacks or calls otherwise."""

    def module_of(name):
        return max((m for m in MODULES + ADAPTERS if name.startswith(f"{m}.")), key=len, default="")

    old = {name: words for name, words in offered.items() if module_of(name) in modules}
    assert old
    now = python_names(modules)
    return {
        name: (words, now.get(name, "is gone"))
        for name, words in old.items()
        if name not in now or not (words is None or accepts(now[name], words))
    }


def python_variables():
    """Those that tersum.torch reads itself, and tersum-info therefore does not list."""
    sources = Path(importlib.import_module("tersum.torch").__file__).resolve().parents[1]
    text = "".join(file.read_text() for file in sources.rglob("*.py"))
    found = set(re.findall(r'"(TERSUM_TORCH_[A-Z_]+)"', text))
    return sorted(found - {"TERSUM_TORCH_PYTHON"})  # that one is of the tests


def other_names(folders):
    """Lists of flags, variables and methods, by what they belong to."""
    path = os.pathsep.join(map(str, folders))
    commands = {name: [shutil.which(name, path=path)] for name in PROGRAMS}
    commands = {name: command for name, command in commands.items() if command[0]}
    commands["the launcher"] = [sys.executable, "-m", "tersum.torch"]
    commands["tersum-compare"] = [sys.executable, "-m", "tersum.compare"]
    names = {}
    for name, command in commands.items():
        heads = re.findall(r"^  (-.*?)(?:  |$)", run(*command, "--help").stdout, re.M)
        names[name] = sorted(set(re.findall(r"(?<![\w-])--?[a-z][a-z-]*", " ".join(heads))))
    tables = run(*commands["tersum-info"], "--markdown").stdout
    names["variables and compressors"] = re.findall(r"^\| `([^`]+)` \|", tables, re.M)
    names["variables of Python"] = python_variables()
    return names


if __name__ == "__main__":
    lines = {**python_names(MODULES + ADAPTERS), **other_names(sys.argv[1:])}.items()
    print("{\n" + ",\n".join(f" {json.dumps(k)}: {json.dumps(v)}" for k, v in lines) + "\n}")
