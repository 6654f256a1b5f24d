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
          python-version: "3.13" # as in the packages
      - run: python packaging/install_locked.py pip-audit
      - run: pip-audit --strict --no-deps --disable-pip --requirement requirements.lock
      - run: packaging/check-release
        if: ${{ !cancelled() }}
