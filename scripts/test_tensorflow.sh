#!/usr/bin/env bash
# Tests horovod.tensorflow and horovod.keras. The last line counts the tests.
#
#   scripts/test_tensorflow.sh --ci             one job with Keras 3 on TensorFlow, as in CI
#   scripts/test_tensorflow.sh [ARGUMENT...]    also with tf-keras, JAX and PyTorch; the arguments are for pytest
#   scripts/test_tensorflow.sh --releases       older releases of TensorFlow and Keras, which need python3.11
#
# It needs the dev build, and without an option also build/torch: `scripts/test.sh --build` makes both.
# TensorFlow goes into build/tensorflow, and Keras without it into build/keras, so that no other test imports them.
set -uo pipefail
[[ ${1:-} != @(-h|--help) ]] || { sed -n '2,/^set/{/^#/s/^# \?//p}' "$0" && exit; }
cd "$(dirname "$0")/.." || exit 1
. scripts/common/prepare.sh
folder=tests/horovod/keras_jobs log=build/dev/tensorflow.log

fail() {
  echo "test_tensorflow.sh: $1" >&2
  echo "0 passed, 1 failed"
  exit 1
}

# install ENVIRONMENT ARGUMENT...: pip install, into an environment that is made if it is missing.
install() {
  [ -x "$1/bin/pip" ] || "${interpreter:-$(base_python)}" -m venv "$1" || fail "cannot make $1"
  "$1/bin/pip" install -q --disable-pip-version-check --no-compile "${@:2}" || fail "pip cannot install ${*:2}"
}

[ -x build/dev/src/tools/tersum-run ] || fail "there is no build: run scripts/test.sh --build"
install build/tensorflow -r $folder/requirements.txt
if [ "${1:-}" = --ci ]; then
  set -- -m ci
elif [ "${1:-}" = --releases ]; then
  for release in 2.12 2.13 2.15; do
    interpreter=python3.11 install build/tensorflow-$release cloudpickle pytest "tensorflow-cpu==$release.*"
  done
  interpreter=python3.11 install build/keras-3.5 cloudpickle pytest 'tensorflow-cpu==2.17.*' 'keras==3.5.*'
  export TENSORFLOW_RELEASES=$PWD/build
  set -- -k older_release "${@:2}"
else
  install build/tensorflow --no-deps 'tf-keras==2.22.*'  # It would bring a second TensorFlow, for GPUs.
  install_keras || fail "cannot install Keras into build/keras"
fi

export PYTHONPATH=$PWD/build/dev/python PYTHONDONTWRITEBYTECODE='' KERAS_PYTHON=$PWD/build/keras/bin/python
scripts/common/progress.sh $log build/tensorflow/bin/python -m pytest --noconftest -q -rpfEs $folder "$@"
status=$?
count() { grep -cE "^($1) [^ ]*test_keras_jobs" $log; }
passed=$(count PASSED) failed=$(count 'FAILED|ERROR')
((status == 0 || status == 5 || failed > 0)) || failed=1  # 5: the arguments choose no test
[ "$failed" -eq 0 ] || tail -n 200 $log
echo "$passed passed, $failed failed"
[ "$failed" -eq 0 ]
