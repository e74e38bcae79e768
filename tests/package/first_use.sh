#!/bin/sh
# What a new user does, with the wheels and with the package: install, start, run code, upgrade, remove. It
# runs in the container. /files/wheels has the wheels. If /files/python exists, only the wheels are
# tested, with that Python.
set -eu
export DEBIAN_FRONTEND=noninteractive HOME=/root
step() { echo "── $*"; }
fail() {
  trap - EXIT
  echo "FAILED: $*"
  tail -n 15 /root/.local/state/prism-cluster/*.log /home/*/.local/state/prism-cluster/*.log || true
  journalctl --no-pager -n 30 -u 'prism*' || true
  exit 1
}
trap '[ $? -eq 0 ] || fail "a command"' EXIT
as() { # as USER COMMAND…
  user=$1 home=$(getent passwd "$1" | cut -d: -f6)
  shift
  setpriv --reuid="$user" --regid="$user" --init-groups \
    env -i -C "$home" HOME="$home" PATH="$home/prism/bin:/usr/bin:/bin" "$@"
}
traces() { # prints all that Prism could leave, except what apt, adduser and systemd keep about any package
  find / -xdev \( -path /var/log -o -path /var/cache/apt -o -path /var/cache/debconf -o -path /var/lib/dpkg \
    -o -path /var/lib/apt -o -path /var/lib/systemd -o -name 'systemd-private-*' -o -name __pycache__ \) -prune -o -print |
    grep -vxE '/opt|/etc/(passwd|group|shadow|gshadow|subuid|subgid)-|(/root|/home/ada)/\.(config|cache|local|local/state)' |
    grep -vxE '/root/\.config/prism(/members(/.*)?)?'
  # docs/releasing.md names what stays: the list of control nodes above, and /run/prism.
  find /run /tmp /sys/fs/cgroup -path /run/whole -prune -o -iname '*prism*' -print -prune |
    grep -vx /run/prism || true
  cut -d' ' -f2 /proc/mounts | grep -i prism || true
  cut -d: -f1 /etc/passwd /etc/group
  pgrep -a -f 'pris[m]' || true
  nft list tables
  ip -brief link
}
check_traces() { traces | sort | diff /run/traces - || has_traces=yes; }
save() { as "$1" prismctl create web && as "$1" prismctl exec web sh -c 'echo 42 >answer'; }
check_saved() { [ "$(as "$1" prismctl exec web cat answer)" = 42 ] || fail "the sandbox has lost its file"; }
# When the first process of the sandbox started, in clock ticks since the boot.
started() { as "$1" prismctl exec web -- cut -d' ' -f22 /proc/1/stat; }
use() { # use USER COMMAND…: the command installs Prism again, while the cluster runs
  who=$1
  shift
  as "$who" prismctl up
  save "$who"
  before=$(started "$who")
  "$@"
  pids=$(as "$who" prismctl status | awk '$2 == "RUNNING" { print $3 }')
  # shellcheck disable=SC2086
  kill $pids
  while as "$who" prismctl status | grep -q RUNNING; do sleep 0.5; done
  as "$who" prismctl up >/dev/null
  check_saved "$who"
  [ "$(started "$who")" = "$before" ] || fail "the sandbox did not survive"
}
install_wheels() { # install_wheels USER OPTION…
  owner=$1
  shift
  as "$owner" pip install -q --no-cache-dir --no-index --find-links /files/wheels "$@" \
    /files/wheels/prism_sandboxes*.whl
}
with_wheels() { # with_wheels USER PYTHON
  step "wheels as $1, with $("$2" -V)"
  as "$1" "$2" -m venv prism
  install_wheels "$1"
  use "$1" install_wheels "$1" --force-reinstall --no-deps
  as "$1" prismctl down --delete-data
  as "$1" rm -r prism
  check_traces
}

grep PRETTY_NAME /etc/os-release
chmod -R a+rX /files
# A user may mount /proc only if one without covered parts is mounted, as on a machine.
mkdir -p -m 700 /run/whole
mkdir /run/whole/proc
mount -t proc proc /run/whole/proc
useradd --create-home --user-group ada
traces | sort >/run/traces

if [ -e /files/python ]; then
  with_wheels root /files/python/bin/python3
else
  with_wheels ada /usr/bin/python3

  step "the package, with prismctl up as root"
  apt-get install -q -y /prism.deb
  use root apt-get install -q -y --reinstall /prism.deb
  said=$(as root PRISM_VM=emulation prismctl up 2>&1) && fail "there is no QEMU"
  echo "$said" | grep 'apt install qemu-system-x86' || fail "$said"
  as root prismctl down --delete-data

  step "the package, with systemd"
  systemctl enable --now prismd prism-agent prism-gateway
  save root
  apt-get install -q -y --reinstall /prism.deb
  check_saved root
  prismctl create paused
  prismctl sandbox pause paused
  apt-get purge -q -y prism-sandboxes
  check_traces
fi
[ -z "${has_traces:-}" ] || fail "traces are left: see the differences above"
echo passed >/status
