#!/bin/sh
# Runs the tests of `make test` under the kernel of run.sh, and counts the results. It takes hours.
# The directory RESULTS (build/cgroup2/COMMIT) keeps the result of each test, and the next run leaves
# out those that have passed.
set -eu
cd "$(dirname "$0")/../.."
RESULTS=$(realpath -m "${RESULTS:-build/cgroup2/$(git rev-parse --short HEAD)}")
mkdir -p "$RESULTS"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM
export RESULTS KERNEL="${KERNEL:-debian13}" SYSTEM="${SYSTEM:-$scratch/system}" TIMEOUT_S=43200

# This also compiles the code, for which the emulated machine would need minutes in each part.
.venv/bin/python -m compileall -q prism_* proto tests
.venv/bin/python -m pytest -q --collect-only --part=quick | grep '^tests/.*::' >"$RESULTS/tests.txt"

# Each part has a new machine, so a crash ends only that part. The parts that depend most on the
# kernel come first.
part() {
  tests/vm/run.sh -q --color=no --part=quick -p tests.vm.results --results=/run/results "$@" || [ $? -ne 130 ]
}
vm=tests/integration/agent/runtimes/test_vm.py
saved_vm=tests/integration/test_saved_machines.py
part tests/integration/agent tests/security tests/unit/agent/linux --ignore=$vm
part tests/integration --ignore=tests/integration/agent --ignore=$saved_vm
part tests/unit/agent --ignore=tests/unit/agent/linux
part tests --ignore=tests/integration --ignore=tests/security --ignore=tests/unit/agent
# These are the slowest: they run an emulator in the emulator.
part $vm $saved_vm
.venv/bin/python -m tests.vm.results "$RESULTS"
