# Runs each kind of `make test-all` in full, on a machine of its own, with a new seed each night.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      seed:
        description: The seed of the run to repeat. Leave it empty for a new seed.
        required: false

permissions:
  contents: read

jobs:
  kinds:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: |
          names=$(python3 -m tests.everything --list)
          echo "names=$names" >>"$GITHUB_OUTPUT"

  run:
    name: ${{ matrix.kind }}
    needs: kinds
    runs-on: ubuntu-24.04
    timeout-minutes: 330 # each kind has its own, shorter limit
    strategy:
      fail-fast: false
      matrix:
        kind: ${{ fromJSON(needs.kinds.outputs.names) }}
    env:
      KIND: ${{ matrix.kind }}
      SEED: ${{ inputs.seed || github.run_number }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the checks of compatibility read earlier commits
          persist-credentials: false
      # Sandboxes need root, and git refuses a checkout of another user.
      - run: sudo chown -R root:root .
      - if: matrix.kind == 'arm64'
        run: |
          sudo apt-get update -q
          sudo apt-get install -y -q --no-install-recommends qemu-system-arm gcc-aarch64-linux-gnu
      - if: matrix.kind == 'compare-compose'
        run: sudo ln -s /usr/libexec/docker/cli-plugins/docker-compose /usr/local/bin/
      - if: matrix.kind == 'install-test' || matrix.kind == 'upgrade-test'
        run: |
          sudo make release
          echo "RELEASE=$(echo dist/prism-*/)" >>"$GITHUB_ENV"
      - name: make test-all
        run: |
          echo "To repeat: sudo make test-all KINDS=$KIND SEED=$SEED"
          sudo make test-all KINDS="$KIND" SEED="$SEED" PRISM_COPY_SEED="$SEED" RELEASE="${RELEASE:-}"
      - if: always()
        run: sudo make -s test-status RELEASE="${RELEASE:-}" | grep "^$KIND " >>"$GITHUB_STEP_SUMMARY"
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.kind }}
          path: |
            build/test-all
            build/soak
            build/fuzz
