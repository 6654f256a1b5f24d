# Runs the full tier every night, which also tries new seeds. A failed seed prints the command that replays it.
name: Full

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: debian:12
      options: --privileged --init # the tests create network namespaces, and boot systemd
    steps:
      - run: apt-get update -qq && apt-get install -qq -y bzip2 ca-certificates git python3
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests run earlier releases from the history
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$PWD" && .ci/full
