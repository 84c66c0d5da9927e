"""Where the package finds its library and its programs, and how it starts those."""

import importlib.util
import os
import shutil
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from tersum import _paths, _tools


class Installation(unittest.TestCase):
    """A copy of the module lies in a folder of its own, as that of an installed package does."""

    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = Path(folder.name)
        source = shutil.copy(_paths.__file__, self.make("outer/inner/tersum/_paths.py"))
        spec = importlib.util.spec_from_file_location("paths", source)
        self.paths = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(self.paths)

    def make(self, name, content=b""):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        path.chmod(0o755)
        return path

    def install(self):
        self.make("outer/include/tersum/tersum.h")
        return self.make("outer/lib/x86_64-linux-gnu/libtersum.so")

    def test_the_nearest_folder_with_both_headers_and_library_counts(self):
        inner = self.make("outer/inner/lib64/libtersum.so")
        self.make("outer/inner/tersum/include/tersum/tersum.h")
        with self.assertRaisesRegex(ImportError, "pip install"):
            self.paths.prefix()
        outer = self.install()
        self.assertEqual((self.paths.prefix(), self.paths.library()), (self.root / "outer", outer))
        self.make("outer/inner/include/tersum/tersum.h")
        self.assertEqual(self.paths.library(), inner)

    def test_the_linker_script_of_pip_leads_to_its_library(self):
        script = self.install()
        script.write_text("INPUT(libtersum.so.7.3)\n")
        self.assertEqual(self.paths.library(), script.with_name("libtersum.so.7.3"))

    def test_a_program_is_sought_in_the_installation_then_the_build_then_the_path(self):
        tools = self.install().parent / "tools"
        with mock.patch.dict(os.environ, PATH=str(self.root / "path")):
            self.make("path/script", b"#!/bin/sh\n")
            for name in "script", "tool":
                with self.assertRaisesRegex(FileNotFoundError, f"{name} is neither"):
                    self.paths.program(name)
            for name in "path/tool", tools / "tool", "outer/bin/tool":
                made = self.make(name)
                self.assertEqual(self.paths.program("tool"), made)

    @unittest.skipUnless(_paths._loaded_ucx(), "no UCX")
    def test_only_programs_of_a_wheel_that_use_ucx_get_its_folder(self):
        def folders(name):
            return self.paths.environment_for(name)["LD_LIBRARY_PATH"].split(":")

        self.install()
        ucx = _paths._loaded_ucx()
        self.assertTrue(list(ucx.glob("libucs.so*")))
        with mock.patch.dict(os.environ, LD_LIBRARY_PATH="own"):
            self.assertEqual(folders("tersum-perf"), ["own"])
            (self.root / "tersum.libs").mkdir()
            self.assertEqual(folders("tersum-run"), ["own"])
            order = -1 if ucx == _paths._packaged_ucx() else 1
            self.assertEqual(folders("tersum-perf"), ["own", str(ucx)][::order])
            os.environ["LD_LIBRARY_PATH"] = ""
            self.assertEqual(folders("tersum-perf"), [str(ucx)])

    def test_a_command_becomes_the_program_of_its_name_with_all_arguments(self):
        tool = self.make("path/tool")
        with mock.patch.dict(os.environ, PATH=str(tool.parent)), mock.patch("os.execve") as execve:
            with mock.patch.object(sys, "argv", ["environment/bin/tool", "-n", "2"]):
                _tools.run()
            execve.assert_called_once_with(tool, ["tool", "-n", "2"], dict(os.environ))
