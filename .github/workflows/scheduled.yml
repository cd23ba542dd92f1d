name: Scheduled

on:
  schedule:
    - cron: "43 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-latest
    container: # as in ci.yml
      image: python:3.11-bookworm
      options: --privileged --init
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        target:
          - test-soak # full products, long fuzzing and endurance
          - test-sanitizers # the kernels under AddressSanitizer and UBSan
          - test-upstream # quick and recovery tests, with the main branches of Dask and scikit-learn, beyond our bounds
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.target == 'test-upstream'
      - run: .ci/run ${{ matrix.target }}
