"""Tests the check of PyTorch's private names, and that the checks have all names that we use."""

import ast
import functools
import importlib
import importlib.machinery
import re
import runpy
import subprocess
import sys
import types
from pathlib import Path

import pytest
import torch
from tersum import _private_names
from tersum._private_names import CODE, NAMES, SINCE, problem_with_pytorch

INTEGRATIONS = Path(__file__).resolve().parents[3] / "integrations"
SUPPORTED = "Tersum supports PyTorch {}.{} to {}.{}".format(
    *_private_names.OLDEST, *_private_names.NEWEST_TESTED
)

# The launcher does not reach elastic jobs, pipelines and torchft. The first file is the table.
NOT_SCANNED = re.compile(r"/_private_names|/_?elastic|/pipeline|/private_stages|/torchft")
# In these files a private name is foreign on any object but `self`, even if Tersum defines it too.
STRICT = re.compile(r"private|units|_patches|fsdp1|zero")
# In these files, all attributes of these objects are internal, with or without an underscore.
INTERNAL_OBJECTS = {
    r"fsdp2/(private|units)": r".*\._unit(\.mesh_info|\.comm_ctx)?",
    r"fsdp2/private": r"one",
    r"fsdp1": r"(.*\.)?handle",
    r"zero": r"(self\._)?optimizer",
}
OF_OTHERS = {
    *("_asdict", "_field_defaults", "_fields", "_make", "_replace"),  # named tuples
    *("_current_frames", "_getframe", "_run_module_as_main", "_signal"),  # sys, runpy and signal
    *("_is_accelerate_prepared", "_models", "_shared_state"),  # Accelerate
    *("_batches_that_stepped", "_should_accumulate", "_trainer"),  # Lightning
    *("_get_grad_norm", "_get_output_dir", "_wandb"),  # Transformers
    "_instances",  # tqdm
}
OURS_IN_STRICT_FILES = {"_unit", "_tersum_listener"}  # of ShardedUnit, and of a DeepSpeed engine
# PyTorch 2.16 has dropped this method of its NCCL backend, so has_met() must do without it.
DROPPED = {"_is_initialized"}
TAKE_NAMES = {"getattr", "hasattr", "setattr", "delattr", "attrgetter", "import_module", "Patch"}
SET_BY_KEYWORD = {"replace", "replaced"}


# The scan of our sources


@functools.cache
def sources():
    """Returns the text of each file that the launcher can reach, by its path."""
    patterns = ("tersum/*.py", "tersum/torch/**/*.py", "tersum_auto/*.py")
    files = [file for pattern in patterns for file in INTEGRATIONS.glob(pattern)]
    texts = {str(file.relative_to(INTEGRATIONS)): file.read_text("utf-8") for file in files}
    return {path: text for path, text in texts.items() if not NOT_SCANNED.search(path)}


@functools.cache
def nodes_of(text):
    return list(ast.walk(ast.parse(text)))


def is_private(name):
    return bool(re.fullmatch(r"_+[A-Za-z]\w*", name)) and not name.endswith("__")


def is_self(node):
    return ast.unparse(node) in ("self", "cls", "super()")


@functools.cache
def names_of_tersum():
    """Returns the names of Tersum's modules, and of all that they define."""
    found = set()
    for file in INTEGRATIONS.glob("tersum*/**/*.py"):
        found.update(file.relative_to(INTEGRATIONS).with_suffix("").parts)
        for node in nodes_of(file.read_text("utf-8")):
            if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
                found.add(node.name)
            elif isinstance(getattr(node, "ctx", None), ast.Store):
                if isinstance(node, ast.Name):
                    found.add(node.id)
                elif isinstance(node, ast.Attribute) and is_self(node.value):
                    found.add(node.attr)
    return found


def names_for_pytorch():
    """Returns the names in the tables for PyTorch, with those of their modules and classes."""
    return set(re.findall(r"\w+", " ".join([*NAMES, *NAMES.values(), *CODE, *CODE.values()])))


def names_for_deepspeed():
    """Returns the names in the lists of zero/private.py, which are called _OF_..."""
    found = set()
    for node in nodes_of(sources()["tersum/torch/_frameworks/zero/private.py"]):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]).startswith("_OF_"):
            texts = [one.value for one in ast.walk(node) if isinstance(one, ast.Constant)]
            found.update(" ".join(texts).split())
    return found


def is_framework(path):
    """Returns whether a dotted path begins with a module of PyTorch or DeepSpeed."""
    return path.partition(".")[0] in ("torch", "dist", "nn", "Tensor", "deepspeed")


def private_parts(path):
    """Returns the private names in a dotted path, or [] for any other text."""
    if not re.fullmatch(r"[\w.]+", path):
        return []
    return [part for part in path.split(".") if is_private(part)]


def strings_in(nodes):
    """Yields the literal strings among these nodes, and the literal parts of f-strings."""
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            yield from strings_in(node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def is_internal(path, node):
    """Returns whether the expression `node` in this file is one of INTERNAL_OBJECTS."""
    patterns = [pattern for file, pattern in INTERNAL_OBJECTS.items() if re.search(file, path)]
    return any(re.fullmatch(pattern, ast.unparse(node)) for pattern in patterns)


def uses_in(path, node):
    """Yields (name, whether it is surely foreign) for each private name that the node uses."""
    is_strict = bool(STRICT.search(path))
    if isinstance(node, ast.Attribute):
        if is_private(node.attr):
            is_foreign = is_strict and not is_self(node.value)
            yield node.attr, is_foreign or is_framework(ast.unparse(node.value))
        elif is_internal(path, node.value):
            yield node.attr, True
    elif isinstance(node, ast.Import):
        for one in node.names:
            yield from ((name, is_framework(one.name)) for name in private_parts(one.name))
    elif isinstance(node, ast.ImportFrom) and node.level == 0:
        for one in node.names:
            names = private_parts(f"{node.module}.{one.name}")
            yield from ((name, is_framework(node.module)) for name in names)
    elif isinstance(node, ast.Constant):
        for text in strings_in([node]):
            if is_strict or is_framework(text):
                yield from ((name, True) for name in private_parts(text))
    elif isinstance(node, (ast.Tuple, ast.List)):  # A loop may pass these on to getattr().
        for text in strings_in(node.elts):
            yield from ((name, False) for name in private_parts(text))
    elif isinstance(node, ast.Call):
        function = ast.unparse(node.func).rpartition(".")[2]
        if function in TAKE_NAMES:
            for text in strings_in(node.args):
                yield from ((name, False) for name in private_parts(text))
        if function in SET_BY_KEYWORD and node.args:
            for name in [one.arg for one in node.keywords if one.arg]:
                if is_private(name) or is_internal(path, node.args[0]):
                    yield name, True


def unchecked_names(path, text):
    """Returns the frameworks' private names that this file uses, and that neither check has."""
    known = names_for_pytorch() | names_for_deepspeed()
    known |= OF_OTHERS | OURS_IN_STRICT_FILES | DROPPED
    nodes = nodes_of(text)
    # The string in `_T = TypeVar("_T")` only repeats the name that is defined.
    calls = [one for one in nodes if isinstance(one, ast.Call)]
    repeated = {one.args[0] for one in calls if ast.unparse(one.func) == "TypeVar"}
    found = set()
    for node in nodes:
        for name, is_foreign in uses_in(path, node):
            is_ours = "tersum" in name.lower() or (not is_foreign and name in names_of_tersum())
            if name not in known and not is_ours and node not in repeated:
                found.add(name)
    return found


def test_the_checks_have_every_private_name_that_the_code_uses():
    found = {path: sorted(unchecked_names(path, text)) for path, text in sources().items()}
    lines = [f"{path}: {', '.join(names)}" for path, names in found.items() if names]
    advice = "Add these to tersum/_private_names.py, or to a list of zero/private.py:"
    assert not lines, "\n".join([advice, *lines])


@pytest.mark.parametrize(
    ("path", "line", "name"),
    [
        ("torch/_compress.py", "model._planted", "_planted"),
        ("torch/_compress.py", "model._planted = 1", "_planted"),
        ("torch/_compress.py", "self._planted()", "_planted"),
        ("torch/_compress.py", "getattr(model, '_planted', None)", "_planted"),
        ("torch/_compress.py", "hasattr(model, '_planted')", "_planted"),
        ("torch/_compress.py", "setattr(model, '_planted', 1)", "_planted"),
        ("torch/_compress.py", "[getattr(model, one) for one in ('a', '_planted')]", "_planted"),
        ("torch/_compress.py", "takeover.replace(model, _planted=1)", "_planted"),
        ("torch/_compress.py", "import torch._planted.inner", "_planted"),
        ("torch/_compress.py", "from torch.utils import _planted", "_planted"),
        ("torch/_compress.py", "from deepspeed._planted import inner", "_planted"),
        ("torch/_compress.py", "sys.modules['torch._planted']", "_planted"),
        ("_patches.py", "Patch(_DDP, 'DistributedDataParallel._planted', _after)", "_planted"),
        ("_patches.py", "Patch(f'{_FSDP}._planted', 'forward', _after)", "_planted"),
        ("torch/_frameworks/fsdp2/private.py", "self._unit.planted", "planted"),
        (
            "torch/_frameworks/fsdp1/weights.py",
            "takeover.replace(unit.handle, planted=1)",
            "planted",
        ),
        ("torch/_frameworks/zero/stage3.py", "optimizer.planted()", "planted"),
        # Tersum has a method _find() too.
        ("torch/_compress.py", "torch.optim._find", "_find"),
        ("_torch_private.py", "model._find", "_find"),
        ("torch/_frameworks/fsdp2/private.py", "getattr(unit, '_find', None)", "_find"),
        ("torch/_frameworks/fsdp1/gradients.py", "module._find", "_find"),
        ("torch/_frameworks/zero/weights.py", "engine._find", "_find"),
    ],
)
def test_the_scan_finds_a_name_that_is_planted_in_a_copy(path, line, name):
    path = f"tersum/{path}"
    text = sources()[path]
    assert "_find" in names_of_tersum()
    assert unchecked_names(path, f"{text}\n{line}\n") - unchecked_names(path, text) == {name}


def test_the_table_has_every_function_of_pytorch_that_is_patched():
    patches = runpy.run_path(str(INTEGRATIONS / "tersum/_patches.py"))["ALL"]
    paths = [one.name for one in patches if one.module.partition(".")[0] == "torch"]
    entries = {
        (owner.partition(":")[2], name) for owner, text in NAMES.items() for name in text.split()
    }
    assert paths
    for path in paths:
        *_, kind, name = path.split(".")
        if not name.startswith("__"):
            assert (kind if kind[0].isupper() else "", name) in entries, path


# The check


def test_the_installed_pytorch_passes_in_silence_and_without_the_rest_of_tersum():
    program = (
        "import runpy, sys, torch, warnings\n"
        "warnings.simplefilter('error')\n"
        f"problem = runpy.run_path({_private_names.__file__!r})['problem_with_pytorch']()\n"
        "print(repr(problem), 'tersum' in sys.modules, 'torch._inductor' in sys.modules)\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("'' False False\n", "")


@pytest.mark.parametrize("version", ["2.7.1", "2.5.1+cu124", "1.13.1", "unknown"])
def test_an_old_release_gets_the_supported_ones(monkeypatch, version):
    monkeypatch.setattr(torch, "__version__", version)
    assert problem_with_pytorch() == f"this is PyTorch {version}, and {SUPPORTED}"


def test_a_failure_inside_pytorch_is_a_problem_and_no_exception(monkeypatch):
    monkeypatch.delattr(torch.distributed, "is_gloo_available")
    assert "cannot be inspected" in problem_with_pytorch()


def test_a_build_without_gloo_passes(monkeypatch):
    monkeypatch.delattr(torch._C._distributed_c10d, "_ProcessGroupWrapper")
    monkeypatch.setattr(torch.distributed, "is_gloo_available", lambda: False)
    assert problem_with_pytorch() == ""


def release():
    return tuple(int(part) for part in torch.__version__.split(".")[:2])


needs_newest = pytest.mark.skipif(
    release() < _private_names.NEWEST_TESTED, reason="an older PyTorch lacks some names"
)


@needs_newest
def test_a_newer_release_with_all_names_passes(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "3.0.0.dev20300101+cu140")
    assert problem_with_pytorch() == ""


def with_renamed(code, names):
    """Returns a copy of a module's code, as if it were compiled with these names changed."""

    def changed(one):
        if isinstance(one, types.CodeType):
            return with_renamed(one, names)
        return f"{one}_renamed" if isinstance(one, str) and one in names else one

    fields = ("co_consts", "co_names", "co_varnames", "co_cellvars", "co_freevars")
    values = {field: tuple(map(changed, getattr(code, field))) for field in fields}
    return code.replace(co_name=changed(code.co_name), **values)


def rename_in_code(monkeypatch, module, names):
    loader = importlib.machinery.SourceFileLoader
    original = loader.get_code

    def get_code(self, name):
        code = original(self, name)
        return with_renamed(code, names) if name == module else code

    monkeypatch.setattr(loader, "get_code", get_code)


def rename(monkeypatch, owner, names):
    """Changes these names of an owner in NAMES, both in the owner and in its module's code."""
    module, _, kind = owner.partition(":")
    holder = importlib.import_module(module)
    rename_in_code(monkeypatch, module, names)
    if not kind:
        for name in names:
            monkeypatch.delattr(holder, name, raising=False)
        return
    # Classes of C++ and enums cannot lose an attribute, so a copy takes the place of the class.
    *outer, last = kind.split(".")
    holder = functools.reduce(getattr, outer, holder)
    original = getattr(holder, last)
    kept = {name: None for name in dir(original) if name not in names and name[:2] != "__"}
    annotated = {one for base in original.__mro__ for one in getattr(base, "__annotations__", ())}
    kept["__annotations__"] = dict.fromkeys(annotated - set(names))
    monkeypatch.setattr(holder, last, type(last, (), kept))


def problem_with(monkeypatch, names, code):
    """Returns what the check says if it has only these tables, which takes far less time."""
    monkeypatch.setattr(_private_names, "NAMES", names)
    monkeypatch.setattr(_private_names, "CODE", code)
    return problem_with_pytorch()


@needs_newest
@pytest.mark.parametrize("owner", NAMES)
def test_each_renamed_attribute_is_named(owner):
    for entry in NAMES[owner].split():
        names = entry.strip("'").split("|")
        with pytest.MonkeyPatch.context() as monkeypatch:
            rename(monkeypatch, owner, names)
            problem = problem_with(monkeypatch, {owner: NAMES[owner]}, {})
        missing = f"{owner.rpartition(':')[2]}.{' or '.join(names)}"
        assert problem == f"PyTorch {torch.__version__} lacks {missing}, and {SUPPORTED}"


@pytest.mark.parametrize("owner", [one for one in CODE if ":" in one])
def test_each_renamed_function_and_local_variable_is_named(owner):
    module, _, function = owner.partition(":")
    for name in [function, *CODE[owner].split()]:
        with pytest.MonkeyPatch.context() as monkeypatch:
            rename_in_code(monkeypatch, module, [name])
            problem = problem_with(monkeypatch, {}, {owner: CODE[owner]})
        assert re.search(rf"lacks (the local variable {name} of|{module}\.{name},)", problem)


@pytest.mark.parametrize("owner", [one for one in CODE if ":" not in one])
def test_each_renamed_module_is_named(monkeypatch, tmp_path, owner):
    monkeypatch.setattr(torch, "__path__", [str(tmp_path)])
    assert f"lacks {owner}," in problem_with(monkeypatch, {}, {owner: ""})


@pytest.mark.parametrize("owner", ["torch.gone", "torch.gone:Class", "torch.optim:Gone"])
def test_a_missing_owner_is_named(monkeypatch, owner):
    assert f"lacks {owner.replace(':', '.')}," in problem_with(monkeypatch, {owner: "name"}, {})


GROUP = "torch.distributed.fsdp._fully_shard._fsdp_param_group:FSDPParamGroup"
STATE = "torch.distributed.fsdp._fully_shard._fsdp_state:FSDPState"


@needs_newest
def test_the_whole_check_names_what_a_newer_release_lacks(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.99.0")
    rename(monkeypatch, GROUP, ["_all_gather_comm"])
    expected = f"PyTorch 2.99.0 lacks FSDPParamGroup._all_gather_comm, and {SUPPORTED}"
    assert problem_with_pytorch() == expected


@needs_newest
@pytest.mark.parametrize("name", ["_fsdp_param_groups", "_fsdp_param_group"])
def test_one_of_two_alternatives_is_enough(monkeypatch, name):
    rename(monkeypatch, STATE, [name])
    assert problem_with_pytorch() == ""


@needs_newest
@pytest.mark.parametrize(
    ("version", "passes"),
    [("2.15.1", True), ("2.16.0a0+git1", True), ("2.16.0.dev1", True), ("2.16.0", False)],
)
def test_a_new_name_is_required_only_from_its_release_on(monkeypatch, version, passes):
    assert SINCE["_all_reduce_comm"] == (2, 16)
    monkeypatch.setattr(torch, "__version__", version)
    rename(monkeypatch, GROUP, ["_all_reduce_comm"])
    assert (problem_with_pytorch() == "") == passes
