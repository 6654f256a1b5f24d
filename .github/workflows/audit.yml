# Looks every week for known vulnerabilities in the locked packages, and for a bundled Python or OpenSSL that is near its
# end of life.
name: Audit

on:
  schedule:
    - cron: "41 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python packaging/install_locked.py pip-audit
      - run: pip-audit --strict --no-deps --disable-pip --requirement requirements.lock

  # A job for each lock, so that one known failure hides no other.
  end-of-life:
    strategy:
      fail-fast: false
      matrix:
        machine: [x86_64, aarch64]
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    continue-on-error: ${{ matrix.machine == 'aarch64' }} # a release then has no packages for Arm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: packaging/check-release ${{ matrix.machine }}
