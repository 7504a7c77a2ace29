# Every step only calls a script, so the same command reproduces a failure in a clone.
name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: scripts/test ${{ matrix.options }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.14", options: "" } # with the linters
          - { python: "3.14", options: --lowest }
          - { python: "3.15", options: --python 3.15 }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      # Without --strict-skips, because the runner lacks the real datasets.
      - run: scripts/test ${{ matrix.options }}

  takeovers:
    name: Simulated takeovers and elections
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: scripts/test --strict-skips tests/system/simulation/test_takeover.py

  pytorch:
    name: A PyTorch script over SSH
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      # The scripts install Debian's packages, and the test hosts need namespaces and root.
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # Without these rights, the tests would be skipped, and the job would pass.
      - run: unshare --net --pid --mount --fork true
      - run: >-
          scripts/test --strict-skips
          tests/integration/managers/ssh
          tests/integration/frameworks/test_torch_runs.py
          tests/integration/frameworks/test_torchrun.py

  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: scripts/test --wheel --strict-skips
      - run: scripts/package --wheel
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/
          if-no-files-found: error
