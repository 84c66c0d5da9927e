"""python -m tersum.horovod train.py ...: runs a program whose `import horovod` means this package."""

import runpy
import sys
from pathlib import Path

from . import _alias


def main():
    arguments = sys.argv[1:]
    if not arguments or arguments[0] in ("-h", "--help"):
        sys.exit("usage: python -m tersum.horovod PROGRAM.py [ARGUMENT...]\n"
                 "       python -m tersum.horovod -m MODULE [ARGUMENT...]")
    _alias.install()
    _alias.pass_on()
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        sys.path[0] = ""
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        sys.path[0] = str(Path(arguments[0]).absolute().parent)
        runpy.run_path(arguments[0], run_name="__main__")


if __name__ == "__main__":
    main()
