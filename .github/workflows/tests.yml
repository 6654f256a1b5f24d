# Runs the README's two commands as an ordinary user, on x86-64 and Arm, and the static checks.
# It also builds the packages on Arm. The other tests need root on Debian: see full.yml.
name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: true

jobs:
  readme:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 40
    env:
      LICTOR_PURE: "0" # fail if the proxy cannot be compiled
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests run earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          check-latest: true
      - run: packaging/install --demo
      - run: packaging/install --tests && .venv/bin/pytest

  static:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    env:
      LICTOR_PURE: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: packaging/install --all-tests
      - run: .venv/bin/pytest tests/gate/test_static.py # ruff, mypy and the import rules

  arm-packages:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: FORMATS="archive deb" packaging/build
      - run: sudo apt-get install -y ./dist/lictor_*_arm64.deb && lictor demo
