"""C binaries of 0343c3a keep running. C++ binaries that may not fit are stopped; none crashes."""

import json
import re
import shutil

import layouts
import pytest
from compatibility_support import BUILD, HERE, ROOT, run

OLD_HEADERS = HERE / "headers-0343c3a"
LIBRARY = BUILD / "src/libtersum.so"
CPP_ENTRY = "_ZN6tersum6Config16from_environmentEv"


def declarations(include, folder):
    """Prototypes and numeric macros of the C interface, as the compiler sees them."""
    command = ["gcc", "-std=c99", f"-I{include}", "-xc", include / "tersum/tersum.h"]
    run(*command, "-fsyntax-only", "-aux-info", folder / "prototypes")
    prototypes = re.findall(
        r"\*/ (extern .*\btersum_\w+ \(.*)", (folder / "prototypes").read_text()
    )
    macros = re.findall(r"#define TERSUM_\w+ [^{\n]*$", run(*command, "-E", "-dM").stdout, re.M)
    return set(prototypes + macros)


def link_with_stand_in(folder, source, names, version=None):
    """Links `source` as if an earlier libtersum had these functions, with this symbol version."""
    (folder / "stand_in.c").write_text("".join(f"void {name}(void) {{}}\n" for name in names))
    options = ["-shared", "-fPIC", "-Wl,-soname,libtersum.so.0"]
    if version:
        (folder / "versions").write_text(f"{version} {{ global: *; }};")
        options.append(f"-Wl,--version-script={folder / 'versions'}")
    run("gcc", *options, folder / "stand_in.c", "-o", folder / "stand_in.so")
    program = folder / "program"
    run("gcc", "-std=c99", f"-I{OLD_HEADERS}", source, folder / "stand_in.so", "-o", program)
    return program


def old_functions(folder):
    return re.findall(r"\b(tersum_\w+) \(", "\n".join(declarations(OLD_HEADERS, folder)))


def exported():
    lines = run("nm", "-D", "--defined-only", LIBRARY).stdout.splitlines()
    return {line.split()[-1] for line in lines}


def test_a_c_binary_of_0343c3a_runs_without_being_rebuilt(tmp_path):
    program = link_with_stand_in(tmp_path, HERE / "programs/program.c", old_functions(tmp_path))
    done = run(program, ranks=2, LD_LIBRARY_PATH=LIBRARY.parent)
    assert done.stdout.count("all is well") == 2


def test_c_functions_and_macros_stay(tmp_path):
    assert declarations(OLD_HEADERS, tmp_path) <= declarations(ROOT / "include", tmp_path)
    functions = old_functions(tmp_path)
    assert len(functions) > 80
    assert {f"{name}@@TERSUM_0" for name in functions} <= exported()


def test_c_structs_and_constants_stay():
    old, new = layouts.c_layouts(OLD_HEADERS), layouts.c_layouts(ROOT / "include")
    assert "TERSUM_PEER_LOST = 6" in old[""] and "at 8: size_t count" in old["tersum_gradient"]
    for name, facts in old.items():
        if facts[1] == "at 0: size_t size":  # it may grow, but not into its old padding
            size = int(facts[0].split()[1])
            kept = [fact for fact in new[name][1:] if int(re.search(r"\d+", fact)[0]) < size]
            assert kept == facts[1:], name
        else:  # arrays of it have no room for more
            assert not layouts.broken_types({name: facts}, new)


def test_public_cpp_layouts_are_those_of_the_symbol_version():
    record = json.loads(layouts.RECORD.read_text())
    version, now = layouts.cpp_version(), layouts.cpp_layouts(ROOT / "include")
    assert layouts.problem(record, version, now) is None
    assert record == {"version": version, "layouts": now}, "run layouts.py --update"
    assert f"{CPP_ENTRY}@@{version}" in exported()


def test_planted_changes_of_cpp_layouts_are_noticed(tmp_path):
    shutil.copytree(ROOT / "include", tmp_path / "include")
    for header, old, new in [
        ("config.hpp", "int connections = 0;", "int connections = 0, in_the_padding = 0;"),
        ("compressor.hpp", "virtual void commit()", "virtual void first();virtual void commit()"),
        ("error.hpp", "Timeout = 5,", "Timeout = 55,"),
        ("model_sync.hpp", "double keep = 0;", "std::int64_t keep = 0;"),
        ("named_calls.hpp", "Barrier = 6,", "Barrier = 6, Harmless = 7,"),
    ]:
        path = tmp_path / "include/tersum" / header
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))
    record = json.loads(layouts.RECORD.read_text())
    planted = layouts.cpp_layouts(tmp_path / "include")
    problem = layouts.problem(record, record["version"], planted)
    assert problem.startswith("Code, CompressorState, Config, SyncPlan changed")
    assert layouts.problem(record, "TERSUM_CXX_1000", planted) is None


@pytest.mark.parametrize(
    ("version", "words"),
    [("TERSUM_CXX_0", "version `TERSUM_CXX_0' not found"), (None, "build it again")],
)
def test_a_cpp_binary_of_another_version_is_stopped(tmp_path, version, words):
    source = tmp_path / "old.c"
    source.write_text(f"void {CPP_ENTRY}(void);\nint main(void) {{ {CPP_ENTRY}(); }}\n")
    program = link_with_stand_in(tmp_path, source, [CPP_ENTRY], version)
    done = run(program, check=False, LD_LIBRARY_PATH=LIBRARY.parent)
    assert done.returncode in (1, 127) and words in done.stdout
