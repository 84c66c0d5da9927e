#!/usr/bin/env bash
# python.sh RELEASE: prints the path of a Python of that release, such as 3.12, which can make environments.
# It takes the one in PATH, or else installs that of conda-forge into build/, for which it needs micromamba.
set -euo pipefail
cd "$(dirname "$0")/../.."
prefix=$PWD/build/python-$1
for python in "python$1" "$prefix/bin/python"; do
  ! "$python" -c 'import ensurepip, sys; print(sys.executable)' 2> /dev/null || exit 0
done
command -v micromamba > /dev/null || { echo "python.sh: put python$1 or micromamba into PATH" >&2 && exit 1; }
micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$prefix" "python=$1" >&2
echo "$prefix/bin/python"
