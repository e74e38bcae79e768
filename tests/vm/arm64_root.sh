#!/bin/sh
# Makes the files of an ARM64 machine, without running a program of it: tests/vm/arm64_root.sh DIRECTORY
#
# DIRECTORY/root gets Debian, and a copy of this repository at the same path, with cross-compiled C
# code and a .venv. The next call only renews that copy.
set -eu
cd "$(dirname "$0")/../.."
root=$1/root
copy=$root$PWD

if [ ! -e "$1/complete" ]; then
  echo "vm: downloading Debian for ARM64"
  rm -rf "$root"
  mkdir -p "$1"
  sources=/etc/apt/sources.list.d/debian.sources
  [ -e "$sources" ] || sources=/etc/apt/sources.list
  mmdebstrap --quiet --variant=extract --architectures=arm64 \
    --setup-hook='for each in bin sbin lib; do mkdir -p "$1/usr/$each"; ln -s "usr/$each" "$1/$each"; done' \
    --include='?essential' --include=mawk,python3,ca-certificates,libseccomp2,libnghttp2-dev,libstdc++6 \
    --include=passwd,e2fsprogs,mount,iproute2,nftables,procps,kmod,curl,busybox-static,linux-image-arm64 \
    "$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)" "$root" "$sources"
  # What the scripts of the packages would do.
  cp "$root/usr/share/base-passwd/passwd.master" "$root/etc/passwd"
  cp "$root/usr/share/base-passwd/group.master" "$root/etc/group"
  echo "127.0.0.1 localhost" >"$root/etc/hosts"
  for each in auth account session password; do
    echo "$each required pam_permit.so" >"$root/etc/pam.d/common-$each"
  done
  ln -s mawk "$root/usr/bin/awk"
  mkdir -p "$root/mnt" "$root/var/lib/dpkg"
  /usr/bin/python3 -m compileall -q -s "$root" -p / "$root"/usr/lib/python3.*
  touch "$1/complete"
fi

mkdir -p "$copy"
find "$copy" -mindepth 1 -maxdepth 1 ! -name .venv -exec rm -rf {} +
git ls-files -z --cached --others --exclude-standard | tar -c --null -T - | tar -C "$copy" -x

echo "vm: compiling for ARM64"
wheels=$(mktemp -d)
trap 'rm -rf "$wheels"' EXIT
pip() { .venv/bin/python -m pip -q --disable-pip-version-check "$@"; }
CC="aarch64-linux-gnu-gcc -idirafter $root/usr/include -L$root/usr/lib/aarch64-linux-gnu" \
  pip wheel --no-deps --no-build-isolation -w "$wheels" "$copy"

# The wheels of all dependencies must exist for ARM64, since that machine may have no compiler.
python=$(readlink "$root/usr/bin/python3")
if ! cmp -s constraints.txt "$copy/.venv/constraints.txt"; then
  rm -rf "$copy/.venv"
  packages=$copy/.venv/lib/$python/site-packages
  pip install --target "$packages" --python-version "${python#python}" --only-binary :all: \
    --platform linux_aarch64 --platform manylinux2014_aarch64 --platform manylinux_2_28_aarch64 \
    --platform manylinux_2_34_aarch64 -c constraints.txt "$wheels"/*.whl \
    pytest pytest-asyncio pytest-timeout pytest-xdist hypothesis
  mv "$packages/bin" "$copy/.venv/bin"
  ln -s /usr/bin/python3 "$copy/.venv/bin/python"
  echo "home = /usr/bin" >"$copy/.venv/pyvenv.cfg"
  # The copy is used in place of the installed code.
  printf '%s\n' "$PWD" "$PWD/proto" >"$packages/prism.pth"
  find "$packages" -maxdepth 1 -name 'prism*' ! -name '*.dist-info' ! -name '*.pth' -exec rm -rf {} +
  cp constraints.txt "$copy/.venv/"
fi
/usr/bin/python3 -m compileall -q -s "$root" -p / "$copy"/prism_* "$copy/proto" >/dev/null || true
