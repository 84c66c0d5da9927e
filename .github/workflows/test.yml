# The parts of .ci/run and .ci/run --long, side by side.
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
        parts: [everyday rest, soak tensorflow docs, simgpu lint, syntax cuda, gcc13, sanitizers, package releases]
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: nvidia/cuda:13.0.0-devel-ubuntu24.04  # the nvcc of hosts with GPUs, which compiles without one
      options: --privileged --init --shm-size=4g   # tests make network namespaces
    env:
      CCACHE_MAXSIZE: 600M  # GitHub keeps 10 GB of caches.
    steps:
      - run: apt-get update -q && apt-get install -y -q --no-install-recommends bzip2 ca-certificates git zstd
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - uses: mamba-org/setup-micromamba@v3  # for actionlint
        with:
          init-shell: none
      - uses: actions/cache@v6  # Each run stores its own, and begins with the newest.
        with:
          path: |
            ~/.cache/ccache
            ~/.cache/tersum
          key: compiled ${{ matrix.parts }} ${{ github.sha }}
          restore-keys: compiled ${{ matrix.parts }}
      - uses: actions/cache@v6  # The jobs share one, because PyTorch's wheels take 3 GB.
        if: contains(matrix.parts, 'everyday') || contains(matrix.parts, 'soak') || contains(matrix.parts, 'simgpu')
        with:
          path: ~/.cache/pip
          key: pip ${{ hashFiles('tests/*requirements.txt', 'tests/frameworks/requirements.txt', 'scripts/lint/requirements.txt') }}
      - run: bash .ci/run ${{ matrix.parts }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs of ${{ matrix.parts }}
          path: build/ci-*.log
