# Runs the parts of .ci/run side by side, for every change.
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
        parts: [everyday cpu, simgpu, tensorflow docs, syntax lint]
    uses: ./.github/workflows/parts.yml
    with:
      arguments: ${{ matrix.parts }}
