#!/usr/bin/env bash
# Runs the tests of tersum.torch with other releases of PyTorch, each in an environment of its own in build/:
#
#   scripts/torch_versions.sh                    all that are supported but the newest, which .ci/run has
#   scripts/torch_versions.sh 2.12 2.13          these
#   TESTS="like_gloo train" scripts/torch_versions.sh
#
# Each takes some 5 GB and 5 minutes. Exit status 0 only if all tests pass.
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
. scripts/common/path.sh
versions=("$@")
[ $# -gt 0 ] || versions=(2.11 2.12 2.13 2.14 2.15)
library=$PWD/build/release/src
[ -e "$library/libtersum.so" ] || scripts/test.sh --build release || exit 1
passed=0 failed=0
for version in "${versions[@]}"; do
  folder=$PWD/build/torch-$version
  if ! { python3 -m venv "$folder" && "$folder/bin/pip" install -q --no-compile "torch==$version.*" cloudpickle numpy ninja pyyaml expecttest hypothesis; }; then
    echo "$version: cannot be installed"
    failed=$((failed + 1))
    continue
  fi
  for name in ${TESTS:-like_gloo train users leaving torch_suite}; do
    if PATH=$folder/bin:$PATH python "tests/torch/backend/$name.py" "$PWD" "$library" "$folder" > "$folder/$name.log" 2>&1; then
      echo "$version: $name passed"
      passed=$((passed + 1))
    else
      echo "$version: $name FAILED, see $folder/$name.log"
      failed=$((failed + 1))
    fi
  done
done
echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
