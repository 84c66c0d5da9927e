"""A new test that no command would run is reported."""

from forgotten_tests import forgotten_tests

RUN = {
    "tests/a/CMakeLists.txt": "file(GLOB sources a_*_test.cpp)\ntersum_test(b SOURCES b_test.cpp)",
    "tests/a/deeper/a_new_test.cpp": "",
    "tests/a/b_test.cpp": "",
    "tests/python/test_class.py": "class A(unittest.TestCase):\n    def test_it(self): ...",
    "tests/manual/test_named.py": "",
    "scripts/docs.sh": "pytest tests/manual/test_named.py",
}
FORGOTTEN = {
    "tests/a/c_test.cpp": "",
    "tests/new/b_test.cpp": "",
    "tests/python/test_function.py": "def test_it(): ...",
    "tests/manual/test_new.py": "",
}


def test_only_the_files_that_nothing_runs_are_reported(tmp_path):
    for name, text in {**RUN, **FORGOTTEN}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert {str(file) for file, _ in forgotten_tests(tmp_path)} == set(FORGOTTEN)
