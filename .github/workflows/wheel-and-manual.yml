# Builds the wheel and the manual, and keeps them as artifacts. It publishes nothing: see docs/design/releasing.md.
name: Wheel and manual

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: scripts/setup.sh  # for the check that installs from git
      - run: scripts/wheel.sh
      - name: The tag names the wheel's version
        if: github.ref_type == 'tag'
        run: ls "dist/tersum-${GITHUB_REF_NAME#v}-"*.whl
      - uses: actions/setup-python@v7
        with:
          python-version: "3.12"  # that of hosts with GPUs
      - name: Install it on fresh systems
        run: |
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0  # for bubblewrap
          python -m pip install torch numpy
          python tests/install/fresh_systems.py dist/tersum-*.whl --python python --git
      - uses: actions/upload-artifact@v7
        with:
          name: wheel
          path: dist/tersum*.whl
          if-no-files-found: error

  manual:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: scripts/docs.sh --site
      - uses: actions/upload-artifact@v7
        with:
          name: manual
          path: build/site
          if-no-files-found: error
