"""Programs and plug-ins bind only to the release that they were built against."""

import json
import re
import shutil

import pytest
from compatibility_support import BUILD, ROOT, run

LIBRARY = BUILD / "src/libtersum.so"
INFO = BUILD / "src/tools/tersum-info"
HEADER = (ROOT / "include/tersum/version.hpp").read_text()
MAJOR, MINOR, _ = map(int, re.findall(r"#define TERSUM_VERSION_\w+ (\d+)", HEADER))
RELEASE = f"{MAJOR}.{MINOR}"
# It needs no symbol of libtersum, so the loader cannot refuse it.
INLINE_PLUGIN = """
#include <tersum/compressor.hpp>
extern "C" [[gnu::visibility("default")]]
void tersum_compressors(void (*add)(tersum::CompressorEntry)) {
  add({"mine", 0x8123, "It is never made.",
       [](tersum::SpecParameters&) -> std::shared_ptr<const tersum::Compressor> {
         throw tersum::Error(tersum::Code::Unsupported, "no method");
       }});
}
"""


def link_with_stand_in(folder, code, soname, version, *options):
    """Compiles C code as if tersum_version() came from a library of another release."""
    (folder / "stand_in.c").write_text("void tersum_version(void) {}\n")
    (folder / "versions").write_text(f"{version} {{ global: *; }};")
    (folder / "user.c").write_text(f"void tersum_version(void);\n{code}\n")
    naming = f"-Wl,-soname,{soname},--version-script=versions"
    run("gcc", "-shared", "-fPIC", naming, "stand_in.c", "-o", "stand_in.so", cwd=folder)
    run("gcc", *options, "user.c", "stand_in.so", "-o", "user", cwd=folder)
    return folder / "user"


def inline_plugin(folder, include, *options):
    (folder / "plugin.cpp").write_text(INLINE_PLUGIN)
    flags = "-std=c++20", "-shared", "-fPIC", f"-I{include}", *options
    run("g++", *flags, "plugin.cpp", "-o", "plugin.so", cwd=folder)
    return folder / "plugin.so"


def refusal_of(plugin):
    done = run(INFO, check=False, TERSUM_PLUGINS=plugin)
    assert done.returncode == 1 and " mine " not in done.stdout, done.stdout
    (line,) = (line for line in done.stdout.splitlines() if f"cannot load {plugin}" in line)
    assert "build it again" in line
    return line


def test_the_soname_and_the_one_symbol_version_name_the_release():
    assert f"soname: [libtersum.so.{RELEASE}]" in run("readelf", "-d", LIBRARY, LC_ALL="C").stdout
    lines = run("nm", "-D", "--defined-only", LIBRARY).stdout.splitlines()
    assert {line.split()[-1].rpartition("@")[2] for line in lines} == {f"TERSUM_{RELEASE}"}


@pytest.mark.parametrize(
    ("soname", "words"),
    [
        ("libtersum.so.0", "libtersum.so.0: cannot open"),
        ("libtersum.so", "version `TERSUM_0' not found"),
    ],
)
def test_the_loader_refuses_a_program_of_another_release(tmp_path, soname, words):
    (tmp_path / "lib").mkdir()  # A build folder may still have another release's files.
    for name in ("libtersum.so", f"libtersum.so.{RELEASE}"):
        (tmp_path / "lib" / name).symlink_to(LIBRARY)
    code = "int main(void) { tersum_version(); }"
    program = link_with_stand_in(tmp_path, code, soname, "TERSUM_0")
    done = run(program, check=False, LD_LIBRARY_PATH=tmp_path / "lib")
    assert done.returncode in (1, 127) and words in done.stdout


def test_a_plugin_that_needs_another_library_is_refused(tmp_path):
    code = "void tersum_compressors(void) { tersum_version(); }"
    plugin = link_with_stand_in(tmp_path, code, "libtersum.so.0", "TERSUM_0", "-shared", "-fPIC")
    assert "libtersum.so.0" in refusal_of(plugin)


def test_a_plugin_that_names_no_release_is_not_called(tmp_path):
    (tmp_path / "old.c").write_text("void tersum_compressors(void) { __builtin_trap(); }\n")
    linking = "-Wl,--no-as-needed", LIBRARY  # The library's own answer must not count for it.
    run("gcc", "-shared", "-fPIC", "old.c", *linking, "-o", "old.so", cwd=tmp_path)
    assert "Tersum 1 or older" in refusal_of(tmp_path / "old.so")


def test_an_inline_plugin_of_another_release_is_refused(tmp_path):
    include = shutil.copytree(ROOT / "include", tmp_path / "include")
    other = HEADER.replace(f"_MINOR {MINOR}", f"_MINOR {MINOR + 1}")
    (include / "tersum/version.hpp").write_text(other)
    assert f"against Tersum {MAJOR}.{MINOR + 1}:" in refusal_of(inline_plugin(tmp_path, include))


def test_an_inline_plugin_with_another_string_is_refused(tmp_path):
    plugin = inline_plugin(tmp_path, ROOT / "include", "-D_GLIBCXX_USE_CXX11_ABI=0")
    assert "C++ standard library" in refusal_of(plugin)


def test_an_inline_plugin_of_this_release_loads_even_if_it_hides_its_symbols(tmp_path):
    options = "-O1", "-flto", "-fvisibility=hidden", "-fvisibility-inlines-hidden"
    plugin = inline_plugin(tmp_path, ROOT / "include", *options, "-Wl,--gc-sections")
    info = json.loads(run(INFO, "--json", TERSUM_PLUGINS=plugin).stdout)
    assert "mine" in [method["name"] for method in info["compressors"]]


@pytest.mark.long
def test_a_trainer_links_by_the_prefix_that_tersum_info_prints(tmp_path):
    prefix = run(INFO, "--prefix", TERSUM_COMPRESSOR="it does not matter").stdout.rstrip("\n")
    run("cmake", "-S", ROOT / "examples/linking", "-B", tmp_path, f"-DCMAKE_PREFIX_PATH={prefix}")
    run("cmake", "--build", tmp_path, "--target", "train_c")
    assert f"tersum_DIR:PATH={BUILD}/" in (tmp_path / "CMakeCache.txt").read_text()
    assert run(tmp_path / "train_c", ranks=2).stdout.count("MB in place of") == 2
