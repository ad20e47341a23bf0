# Runs the targets of .ci/run side by side. A weekly or manual run adds the rest of
# `make test-all`. This file is checked with actionlint, but it has not run on GitHub.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    name: make ${{ matrix.target }} on Python ${{ matrix.python }}
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14"]
        target: [check, test, test-system]
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container: # `make programs` needs root on Debian
      image: python:${{ matrix.python }}-trixie
      options: &options --init --cap-add SYS_ADMIN # a test creates a PID namespace
    steps: &steps
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # earlier releases come from the history
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - if: startsWith(matrix.target, 'test') || matrix.target == 'newest'
        run: make programs
      - run: make ${{ matrix.target }} SEEDS=all
        env:
          TIDELOG_TEST_POSTGRES: ${{ matrix.target == 'test' && 'packaged' || '' }}

  weekly:
    name: make ${{ matrix.target }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        target: [test-long, lowest, newest]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.14-trixie
      options: *options
    steps: *steps
