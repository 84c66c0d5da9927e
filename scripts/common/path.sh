# shellcheck shell=bash
# Puts the CMake that scripts/setup.sh may have installed first in PATH. Every script that builds sources this file, and
# so may your shell.
cmake_folder=$(realpath -m "$(dirname "${BASH_SOURCE[0]}")/../../build/cmake-tool")
PATH=$cmake_folder/cmake/data/bin:$PATH
