#!/bin/sh
# Runs a command with the programs of Debian 13, as root: tests/vm/debian13.sh COMMAND…
#
# The command runs under this machine's kernel, in a copy of this tree. Prism is installed there as
# for virtual machines, so these have the QEMU, the virtiofsd and the kernel of that release.
#
# Environment variables:
#   DEBIAN13  the directory that keeps the system for the next run (build/debian13-programs).
set -eu
cd "$(dirname "$0")/../.."
[ "$(id -u)" -eq 0 ] || {
  echo "debian13: run this as root" >&2
  exit 1
}
if [ "${1:-}" != --unshared ]; then
  exec unshare --mount tests/vm/debian13.sh --unshared "$@"
fi
shift
directory=$(realpath -m "${DEBIAN13:-build/debian13-programs}")
root=$directory/root
certificates=/etc/ssl/certs/ca-certificates.crt
export PATH="$PATH:/usr/sbin:/sbin"

inside() {
  chroot "$root" env -i -C /prism PATH=/usr/sbin:/usr/bin HOME=/root LANG=C.UTF-8 \
    PIP_CERT=$certificates PIP_NO_CACHE_DIR=1 ${PIP_INDEX_URL:+"PIP_INDEX_URL=$PIP_INDEX_URL"} "$@"
}

if [ ! -e "$directory/complete" ]; then
  echo "debian13: installing Debian 13"
  rm -rf --one-file-system "$root"
  mkdir -p "$directory"
  mmdebstrap --quiet --variant=minbase \
    --include=ca-certificates,make,procps,curl,busybox-static,skopeo,docker-registry trixie "$root"
  echo "127.0.0.1 localhost" >"$root/etc/hosts"
  mkdir "$root/prism"
  touch "$directory/complete"
fi

# The compiled programs stay: deploy/install.sh renews them if their source has changed.
find "$root/prism" -name .venv -prune -o \( -name '*.py' -o -name '*.[ch]' \) -exec rm {} +
git ls-files -z --cached --others --exclude-standard |
  tar -c --null --ignore-failed-read -T - | tar -C "$root/prism" -x

mount --bind "$root" "$root"
for each in dev proc sys; do
  mount --rbind "/$each" "$root/$each"
done
mount --bind -o ro $certificates "$root$certificates"
inside PRISM_VM=emulation make -s install
inside .venv/bin/pip install -q --disable-pip-version-check -c constraints.txt \
  pytest pytest-asyncio pytest-timeout pytest-xdist hypothesis

# All agents of a machine claim their user ids there.
mount --rbind /run "$root/run"
# A process in a chroot cannot create user namespaces.
cd "$root"
pivot_root . mnt
umount --lazy /mnt
exec env -i -C /prism PATH=/prism/.venv/bin:/usr/sbin:/usr/bin HOME=/root LANG=C.UTF-8 "$@"
