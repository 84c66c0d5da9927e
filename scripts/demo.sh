#!/usr/bin/env bash
# Shows what Tersum gains on a slow network. The hosts are emulated on this machine, and need no GPU.
#
#   scripts/demo.sh                              fine-tunes a small language model, sharded over two hosts: once as it is,
#                                                and once with TERSUM_AUTO=preset:lean
#   scripts/demo.sh --model NAME --text FILE     does so with a model of Hugging Face's hub or of a folder, and with your text.
#                                                Either may be left out, and --steps N trains longer. With a text, it saves
#                                                the compressed run's model in build/demo/model
#   scripts/demo.sh none fp16 topk:ratio=0.1+ef  trains a small C++ network on MNIST on four hosts, with each of these
#                                                compressors; the first is what the others are compared with
#
# It installs and builds what it needs, as scripts/test.sh does, and shares that work with it. It ends with a table, and
# with a picture in build/demo/result.svg. Exit status 0 if the compressed runs have learnt as well as the first.
set -euo pipefail
refuse() { echo "demo.sh: $1" >&2 && exit 2; }
options=()
while [[ ${1:-} == -* ]]; do
  [[ $1 != --*=* ]] || set -- "${1%%=*}" "${1#*=}" "${@:2}"
  value=${2:-}
  case $1 in
    -h | --help) sed -n '2,/^set/{/^#/s/^# \?//p}' "$0" && exit ;;
    --model | --text | --steps) [ -n "$value" ] || refuse "$1 needs a value" ;;
    *) refuse "unknown option $1; it takes --model, --text and --steps, or compressors, or --help" ;;
  esac
  [[ $1 != --text || (-f $value && -r $value) ]] || refuse "cannot read the file $value"
  [[ $1 != --steps || $value =~ ^[1-9][0-9]*$ ]] || refuse "--steps needs a number from 1 on"
  [[ $1 == --steps || ! -e $value || $value == /* ]] || value=$PWD/$value  # The jobs run in another folder.
  options+=("$1=$value")
  shift 2
done
[[ $# -eq 0 || ${#options[@]} -eq 0 ]] || refuse "$1 is no option, and compressors go with none"
cd "$(dirname "$0")/.."
scripts/setup.sh
mkdir -p build/demo
[ $# -eq 0 ] || exec scripts/demo/mnist.sh "$@"

. scripts/common/prepare.sh
trap 'trap - TERM && kill 0' INT TERM
install_python scripts/demo/requirements.txt torch transformers matplotlib &
installer=$!
echo "== Building the library"
build dev tersum || is_broken=1
wait "$installer"
[ -z "${is_broken:-}" ]
trap - INT TERM
exec "$python" scripts/demo/main_job.py build/dev build/demo "${options[@]}" 9>&-
