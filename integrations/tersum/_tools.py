"""Tersum's programs as commands of a Python environment."""

import os
import sys
from pathlib import Path

from ._paths import environment_for, program


def run():
    """Becomes the program of the same name."""
    name = Path(sys.argv[0]).name
    os.execve(program(name), [name, *sys.argv[1:]], environment_for(name))
