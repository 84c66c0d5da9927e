#!/usr/bin/env bash
# Provides g++ 13, the oldest compiler that builds Tersum, in build/gcc13-tool/bin, where the preset `gcc13` expects it.
# It takes the system's, or else that of conda-forge, for which it needs micromamba.
set -euo pipefail
cd "$(dirname "$0")/../.."
folder=$PWD/build/gcc13-tool
mkdir -p "$folder/bin"
exec 9> "$folder/lock" && flock 9
[[ $("$folder/bin/g++" -dumpversion 2> /dev/null) != 13* ]] || exit 0

if command -v g++-13 > /dev/null; then
  start=$(dirname "$(command -v g++-13)")/ end=-13
elif command -v micromamba > /dev/null; then
  platform=linux-$(uname -m | sed s/x86_//)
  echo "== Installing g++ 13 from conda-forge into $folder"
  micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$folder/conda" "gxx_impl_$platform=13"
  # Tersum's libraries are the system's, so this compiler must take the system's headers and C library too.
  triplet=$(uname -m)-linux-gnu
  start=$folder/conda/bin/$(uname -m)-conda-linux-gnu- end=" --sysroot=/ -idirafter /usr/include/$triplet -B/usr/lib/$triplet"
else
  echo "gcc13.sh: this check needs g++ 13. Install g++-13, or put micromamba into PATH" >&2
  exit 1
fi
for name in cc:gcc gcc:gcc c++:g++ g++:g++; do
  printf '#!/bin/sh\nexec %q%s "$@"\n' "$start${name#*:}" "$end" > "$folder/bin/${name%:*}"
  chmod +x "$folder/bin/${name%:*}"
done
