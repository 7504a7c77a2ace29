# All tiers with a random seed, the long tests and the mutation tests. The log begins with the seed.
# The other jobs test what a user installs today: the newest Python and packages.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: scripts/test ${{ matrix.options }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        options: [--all, --newest, --newest --system, --newest --integration]
    container:
      # The scripts install Debian's packages, and the test hosts need namespaces and root.
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the tests call git as root.
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      # MinIO, Kubernetes, Helm and the newest Python come from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Without --strict-skips, because the runner lacks the real datasets.
      - run: scripts/test ${{ matrix.options }}
