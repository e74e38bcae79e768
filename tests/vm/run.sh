#!/bin/sh
# Runs tests under a separate kernel that has only cgroup v2: tests/vm/run.sh [PYTEST ARGUMENT…]
#
# The kernel sees this machine's files read-only, keeps its writes to itself, and has no network. It
# needs neither root nor hardware virtualisation, and leaves nothing on this machine. inside.sh is its
# first process. QEMU emulates the processor. User-mode Linux would be five times as fast, but that of
# Debian 12 starts no program on a processor with AMX, such as a current Xeon.
#
# Environment variables:
#   KERNEL     debian12 (the default), debian13: the standard kernel of that release.
#                It is kept in build/KERNEL. The programs are still this machine's;
#              arm64: Debian's kernel on an emulated ARM64 machine. Its files are those of arm64_root.sh.
#   ARM64      the directory that keeps these files for the next run (build/arm64).
#   TIMEOUT_S  seconds for the whole run (3600).
#   MEMORY     memory of the kernel (6G).
#   SYSTEM     a file that keeps the copy of /usr for the next run, which then starts a minute earlier.
#              `none` makes no copy: then the tests start within seconds, but cannot run sandboxes.
#   RESULTS    a directory that the tests can write to, as /run/results.
set -eu
cd "$(dirname "$0")/../.."
kernel=${KERNEL:-debian12}

case $kernel in
  debian12 | debian13) needed="xz:xz-utils qemu-system-x86_64:qemu-system-x86 modprobe:kmod busybox:busybox-static" ;;
  arm64)
    needed="xz:xz-utils qemu-system-aarch64:qemu-system-arm aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu"
    needed="$needed /usr/aarch64-linux-gnu/lib/ld-linux-aarch64.so.1:libc6-dev-arm64-cross modprobe:kmod busybox:busybox-static"
    ;;
  *)
    echo "vm: KERNEL must be debian12, debian13 or arm64, not $kernel" >&2
    exit 2
    ;;
esac

if [ $# -eq 0 ] && [ "$kernel" = arm64 ]; then
  # An emulated processor cannot run a command in the 50 ms that a quiet exec may take.
  set -- -k "not gvisor and not wrapped and not quiet_exec_needs_one_message" tests/integration/agent/suite/test_sandboxes.py \
    tests/unit/agent/guest/supervisor/test_supervisor.py tests/unit/agent/network/test_relay.py \
    tests/unit/agent/linux/test_seccomp.py
elif [ $# -eq 0 ]; then
  set -- tests/integration/test_kernel.py \
    tests/integration/agent/suite/test_limits.py \
    tests/integration/agent/sandboxes/test_hostile_programs.py \
    tests/integration/agent/suite/test_pause.py \
    tests/integration/agent/sandboxes/test_lifecycle.py \
    tests/integration/agent/recovery/test_restart.py \
    tests/security/test_unprivileged_agent.py tests/security/namespaces/test_attacks.py \
    tests/unit/agent/linux/test_cgroups_kernel.py
fi

[ "${SYSTEM:-}" = none ] || needed="$needed mkfs.erofs:erofs-utils"
packages=""
for each in $needed; do
  PATH="$PATH:/sbin:/usr/sbin" command -v "${each%:*}" >/dev/null || packages="$packages ${each#*:}"
done
if [ -n "$packages" ]; then
  echo "vm: system packages:$packages"
  sudo=""
  [ "$(id -u)" -eq 0 ] || sudo=sudo
  $sudo apt-get update -q >/dev/null
  # shellcheck disable=SC2086
  $sudo env DEBIAN_FRONTEND=noninteractive \
    apt-get install -y -q --no-install-recommends $packages >/dev/null
fi

scratch=$(mktemp -d)
running=""
trap '[ -z "$running" ] || { kill "$running" && wait "$running"; } 2>/dev/null || true
  rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM

for argument in "$@"; do
  printf '%s\n' "$argument"
done >"$scratch/arguments"

root=/
if [ "$kernel" = arm64 ]; then
  arm64=$(realpath -m "${ARM64:-build/arm64}")
  tests/vm/arm64_root.sh "$arm64"
  root=$arm64/root
fi

# The files of the image `host` must be on a file system with idmapped mounts. Linux 6.1 has none for
# the files of another machine, so /usr is a copy, without large directories that no test needs.
system=${SYSTEM:-$scratch/system}
if [ "$system" = none ]; then
  system=$scratch/none
  truncate -s 1M "$system"
elif [ ! -e "$system" ]; then
  mkfs.erofs --quiet "$system.new" "${root%/}/usr" --exclude-regex="^share/(doc|locale|man)$" \
    --exclude-regex="^(lib|local)/(cuda[^/]*|debug|google-cloud-sdk|jvm|llvm[^/]*|modules)$"
  mv "$system.new" "$system"
fi

truncate -s 16G "$scratch/data"
mkdir "$scratch/results"

# The kernel passes parameters that it does not know to its first process, as environment variables.
# Mitigations of speculative execution only slow an emulator down, and with random addresses QEMU
# translates the libraries again for each process.
set -- quiet loglevel=1 mitigations=off norandmaps repository="$PWD"
if [ "$kernel" = arm64 ]; then
  tests/vm/unpack_kernel.sh "$scratch" "$root"
  machine="qemu-system-aarch64 -M virt -cpu neoverse-n1 -smp 2" console=ttyAMA0
else
  [ "$kernel" = debian12 ] && suite=bookworm || suite=trixie
  if [ ! -e "build/$kernel/initrd" ]; then
    rm -rf "build/$kernel"
    mkdir -p "build/$kernel"
    tests/vm/unpack_kernel.sh "build/$kernel" "$suite"
  fi
  cp -a "build/$kernel/." "$scratch"
  # The machine's clock counts instructions, so slow emulation does not make time limits expire.
  machine="qemu-system-x86_64 -cpu max -icount shift=0" console=ttyS0
fi
# shellcheck disable=SC2086
set -- $machine -accel tcg,tb-size=1024 -m "${MEMORY:-6G}" \
  -kernel "$scratch/vmlinuz" -initrd "$scratch/initrd" -append "console=$console panic=-1 $*" \
  -virtfs "local,path=$root",mount_tag=root,security_model=none,readonly=on,multidevs=remap \
  -drive "file=$system,format=raw,if=virtio,readonly=on" \
  -drive "file=$scratch/data,format=raw,if=virtio,cache=unsafe" \
  -virtfs "local,path=${RESULTS:-$scratch/results},mount_tag=results,security_model=none" \
  -virtfs "local,path=$scratch,mount_tag=scratch,security_model=none" \
  -nic none -display none -monitor none -serial stdio -no-reboot
timeout --kill-after=10 "${TIMEOUT_S:-3600}" "$@" </dev/null &
running=$!
wait "$running" || true
running=""
if [ ! -s "$scratch/status" ]; then
  echo "vm: the kernel ended before the tests did" >&2
  exit 70
fi
exit "$(cat "$scratch/status")"
