# Tries the newest PyTorch and DeepSpeed, and PyTorch's nightly build, once a week.
name: Newest frameworks

on:
  schedule:
    - cron: '17 3 * * 1'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        releases: [newest, nightly]
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: ubuntu:24.04
      options: --privileged --init --shm-size=4g  # tests make network namespaces
    steps:
      - run: apt-get update -q && apt-get install -y -q --no-install-recommends ca-certificates git python3-venv
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: bash scripts/test_releases.sh ${{ matrix.releases }}
