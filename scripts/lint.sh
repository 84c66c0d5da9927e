#!/usr/bin/env bash
# Checks format, lint and types of every file that scripts/lint/exempt.txt does not list.
#
#   PYTHON -m pip install -r scripts/lint/requirements.txt
#   scripts/lint.sh --python PYTHON --build build/dev [--build build/simgpu] [FILE...]
#
# actionlint, for the workflows, comes from PATH, or else from conda-forge through micromamba.
# The last line counts: "N passed, N failed". `scripts/lint.sh --help` lists the options.
exec python3 -B "$(dirname "$0")/lint/lint.py" "$@"
