# Runs some parts of .ci/run. The workflows test.yml and long.yml call it.
name: Parts of CI

on:
  workflow_call:
    inputs:
      arguments:
        description: The arguments of .ci/run
        required: true
        type: string

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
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
          key: compiled ${{ inputs.arguments }} ${{ github.sha }}
          restore-keys: compiled ${{ inputs.arguments }}
      - uses: actions/cache@v6  # The jobs share one, because PyTorch's wheels take 3 GB.
        with:
          path: ~/.cache/pip
          key: pip ${{ hashFiles('tests/*requirements.txt', 'tests/frameworks/requirements.txt', 'scripts/lint/requirements.txt') }}
      - run: bash .ci/run ${{ inputs.arguments }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs of ${{ inputs.arguments }}
          path: build/ci-*.log
