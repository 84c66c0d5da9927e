#!/usr/bin/env bash
# Shows what Tersum gains on a slow network. The hosts are emulated on this machine, and need no GPU.
#
#   scripts/demo.sh                              fine-tunes a small language model, sharded over two hosts: once as it is,
#                                                and once with TERSUM_AUTO=preset:lean
#   scripts/demo.sh none fp16 topk:ratio=0.1+ef  trains a small C++ network on MNIST on four hosts, with each of these
#                                                compressors; the first is what the others are compared with
#
# It installs and builds what it needs, as scripts/test.sh does, and shares that work with it. It ends with a table, and
# with a picture in build/demo/result.svg. Exit status 0 if the compressed runs have learnt as well as the first.
set -euo pipefail
cd "$(dirname "$0")/.."
case ${1:-} in
  -h | --help) sed -n '2,/^set/{/^#/s/^# \?//p}' "scripts/${0##*/}" && exit ;;
  -*) echo "demo.sh: unknown option $1; it takes only compressors, or --help" >&2 && exit 2 ;;
esac
scripts/setup.sh
mkdir -p build/demo
[ $# -eq 0 ] || exec scripts/demo/mnist.sh "$@"

. scripts/common/prepare.sh
trap 'trap - TERM && kill 0' INT TERM
install_python scripts/demo/requirements.txt torch transformers matplotlib &
installer=$!
echo "== Building the library"
build release tersum || is_broken=1
wait "$installer"
[ -z "${is_broken:-}" ]
trap - INT TERM
exec "$python" scripts/demo/main_job.py build/release build/demo 9>&-
