name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the checks of compatibility read earlier commits
          persist-credentials: false
      - run: .ci/run lint

  unit:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.14"] # the oldest and the newest in pyproject.toml
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version: ${{ matrix.python }}
      - run: sudo chown -R root:root .
      - run: sudo env PYTHON=${{ steps.python.outputs.python-path }} .ci/run test-unit
      # The installer takes the system's Python if the chosen one does not work.
      - run: .venv/bin/python --version | grep -F "Python ${{ matrix.python }}."

  # Each step has its own machine, so all slow tests run. nightly.yml runs the other kinds.
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        step: [test, test-full, compatibility, soak, newcomer]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the checks of compatibility read earlier commits
          persist-credentials: false
      # Sandboxes need root, and git refuses a checkout of another user.
      - run: sudo chown -R root:root .
      - run: sudo .ci/run ${{ matrix.step }}
