name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1" # New releases of the dependencies can break an unchanged commit.

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.command }}
    runs-on: ubuntu-latest
    # As root in Debian, .ci/run can install the browser and the message broker, and the privileges
    # let tests create network namespaces.
    container:
      image: python:3.11-bookworm
      options: --privileged --init
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        command: [.ci/run, .ci/run coverage, .ci/run test-lowest]
    steps:
      - uses: actions/checkout@v5
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: matrix.command == '.ci/run coverage'
        with:
          name: coverage
          path: htmlcov
