# .ci/run and .ci/run --long, side by side.
name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        option: ['', --long]
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: nvidia/cuda:13.0.0-devel-ubuntu24.04  # nvcc compiles the GPU code, which needs no GPU
      options: --privileged --init --shm-size=4g   # tests make network namespaces
    steps:
      - run: apt-get update -q && apt-get install -y -q --no-install-recommends bzip2 ca-certificates git
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2  # for actionlint
        with:
          init-shell: none
      - run: bash .ci/run ${{ matrix.option }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs${{ matrix.option }}
          path: build/ci-*.log
