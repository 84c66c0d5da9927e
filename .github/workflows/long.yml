# Runs the parts of .ci/run --long side by side, every night. The part `rdma` needs Debian's kernel package,
# which these Ubuntu containers lack.
name: Long tests

on:
  schedule:
    - cron: '43 1 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        parts: [cpu, simgpu, tensorflow docs, finetuning, sanitizers, cuda no-cuda, gcc13, package, starters, oldest, middle, torch-releases, tensorflow-releases]
    uses: ./.github/workflows/parts.yml
    with:
      arguments: --long ${{ matrix.parts }}
