"""Finds files of tests that no command would run."""

import fnmatch
import re


def _is_built(file, tests):
    """Returns whether the nearest CMakeLists.txt names this file, or has a pattern for it."""
    lists = (folder / "CMakeLists.txt" for folder in file.parents if folder.is_relative_to(tests))
    text = next((one.read_text() for one in lists if one.exists()), "")
    patterns = [re.sub(r"\$\{\w+\}", "*", x) for x in re.findall(r"[\w*${}]+\.cpp", text)]
    return any(fnmatch.fnmatchcase(file.name, pattern) for pattern in patterns)


def forgotten_tests(root):
    """Yields each such file, relative to the root, with the reason."""
    tests = root / "tests"
    for file in tests.rglob("*_test.cpp"):
        if not _is_built(file, tests):
            yield file.relative_to(root), "no CMakeLists.txt builds it: add it with tersum_test()"
    for file in tests.glob("python/test_*.py"):
        if re.search(r"^def test", file.read_text(), re.MULTILINE):
            yield file.relative_to(root), "unittest runs this folder: use a unittest.TestCase"
    scripts = "".join(one.read_text() for one in root.glob("scripts/*.sh"))
    for file in [*tests.glob("install/test_*.py"), *tests.glob("manual/test_*.py")]:
        if file.name not in scripts:
            yield file.relative_to(root), "no script runs it: name it in one"
