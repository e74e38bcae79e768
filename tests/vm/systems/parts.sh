#!/bin/sh
# Runs one part of the test on the machine that run.sh boots: parts.sh FUNCTION
set -eu
export PYTHONUNBUFFERED=1
script=$(realpath "$0")
cd "$(dirname "$script")/../../.."

# The tests that depend most on cgroups and on the kernel.
tests="tests/unit/agent/linux/test_cgroups_kernel.py tests/integration/agent/suite/test_pause.py
  tests/integration/agent/suite/test_limits.py tests/integration/agent/suite/test_usage.py
  tests/integration/agent/suite/test_sandboxes.py"

# Runs a function in a login session of the ordinary user.
log_in() {
  su --login user -c "$script $1"
}

check() {
  .venv/bin/python -m tests.vm.systems.checks "$@"
}

# refuses TEXT: the agent must not start, and its last line must have this text.
refuses() {
  text=$1
  if output=$(timeout 120 .venv/bin/prism-agent --data-dir=/var/lib/prism-agent --control=127.0.0.1 2>&1); then
    return 1
  fi
  echo "$output" | tail -n 1
  echo "$output" | tail -n 1 | grep -qF -- "$text"
}

# If the part fails, shows the logs and stops the cluster.
with_logs() {
  trap '[ $? -eq 0 ] || { sudo sh -c "tail -n 15 .run/agent?.log"; make -s delete-data || sudo make -s delete-data; }' EXIT
}

# ── the parts ──

as_user() {
  log_in use_without_root
}

use_without_root() {
  with_logs
  export PRISM_AGENTS=1
  make -s up
  check readme rollouts gateway limits restart
  make -s delete-data
  # A scope ends with its last process.
  timeout 60 sh -c 'while systemctl --user list-units "prism-*" | grep -q scope; do sleep 1; done'
}

with_sudo() {
  log_in use_with_sudo
}

use_with_sudo() {
  with_logs
  sudo PRISM_AGENTS=1 make -s up
  make -s status
  check readme rollouts gateway limits gvisor image
  sudo make -s delete-data
  find "$HOME" ! -user user -print | { ! grep .; }
  [ ! -e "$HOME/.config/prism" ]
}

# Container-Optimized OS: Linux 6.1, no EROFS, and noexec on /var. The agent's remedy must work.
without_erofs() {
  echo "install erofs /bin/false" >/etc/modprobe.d/erofs.conf
  mount --bind /var /var
  mount -o remount,bind,noexec /var
  refuses "is mounted with noexec"
  sh -xc "${output##*run as root: }"
  export PRISM_RUN_DIR=/var/lib/prism-agent/cluster
  ln -s "$PRISM_RUN_DIR" .run
  with_logs
  make -s up
  check readme image recovery
  ! grep erofs /proc/filesystems
}

# Talos and Bottlerocket.
restricted() {
  sysctl -w user.max_user_namespaces=0
  refuses "sysctl -w user.max_user_namespaces="
  sh -xc "${output##*run as root: }"
  .venv/bin/prism-agent --probe --runtime=namespaces --log-level=error
}

# Linux 5.10 stands for the 5.15 of Ubuntu 22.04.
old_kernel() {
  refuses "is too old: boot 5.19 or later"
}

tests_as_root() {
  run_tests
}

tests_as_user() {
  log_in run_tests
}

run_tests() {
  given=$(cat /etc/tests)
  # shellcheck disable=SC2086
  PATH="$PWD/.venv/bin:$PATH" python -m pytest -v --tb=short -p no:cacheprovider -o timeout=600 \
    --basetemp="/var/tmp/tests-$(id -u)" -k "not gvisor and not wrapped" "$@" ${given:-$tests}
}

# The machine calls this after its boot.
run_parts() {
  for part in $PARTS; do
    "$script" "$part" && echo "systems: $part has passed"
  done 2>&1 | cat
  stty sane <&1 # waits until the console has sent all output
}

# install.sh calls this natively.
compile() {
  .venv/bin/python -m compileall -q prism_* proto
  run_tests --collect-only -qqq
}

echo "systems: $1, as $(id -un) on Linux $(uname -r)"
"$1"
