name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        stage: [check, quick, fast, slow, extended]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Keep the compiled programs of the tests
        uses: actions/cache@v4
        with:
          path: ~/.cache/fallline
          key: programs-${{ matrix.stage }}-${{ github.sha }}
          restore-keys: programs-${{ matrix.stage }}-
      - run: sudo apt-get update -qq && sudo apt-get install -qq libmimalloc-dev
      - run: bash .ci/run ${{ matrix.stage }}
