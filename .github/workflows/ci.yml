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
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the checks of compatibility read earlier commits
          persist-credentials: false
      # Sandboxes need root, and git refuses a checkout of another user.
      - run: sudo chown -R root:root .
      - run: sudo .ci/run
