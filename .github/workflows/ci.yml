name: ci
on:
  push: {branches: [main]}
  pull_request:
  schedule: [{cron: "17 3 * * *"}]  # each day runs the next share of the slow tests
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true
permissions:
  contents: read
env:
  TORCH_INDEX: https://download.pytorch.org/whl/cpu

jobs:
  everything:          # Debian 12 and Python 3.14, as root, with Fashion-MNIST
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: python:3.14-bookworm
      options: --shm-size=2g --init --privileged  # network namespaces stand in for hosts
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0}  # for the change's base, and for the earlier releases that the upgrade tests run
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run
        env:
          BASE: ${{ github.event.pull_request.base.sha || github.event.before || github.sha }}
