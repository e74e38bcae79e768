#!/bin/sh
# Unpacks Debian's cloud kernel for the virtual machines of the runtime vm. The package is not
# installed, so the node does not boot it. Run this again after a security update of the kernel.
set -eu

fail() {
  echo "fetch_vm_kernel: $*" >&2
  exit 1
}

case "${1:-}" in
-h | --help)
  cat <<'EOF'
Usage: deploy/fetch_vm_kernel.sh [DIRECTORY]

Unpacks Debian's cloud kernel to DIRECTORY. The default is /usr/local/lib/prism/vm, where
prism-agent finds it.

Examples:
  deploy/fetch_vm_kernel.sh
EOF
  exit 0
  ;;
-*) fail "unknown option $1; see --help" ;;
esac

target=${1:-/usr/local/lib/prism/vm}
command -v apt-get >/dev/null 2>&1 || fail "apt-get not found: this script needs Debian or Ubuntu"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
newest=linux-image-cloud-amd64
package=$(apt-cache depends $newest 2>/dev/null | sed -n 's/^ *Depends: \(linux-image-.*\)/\1/p')
if [ -n "$package" ]; then
  (cd "$scratch" && apt-get -q -o APT::Sandbox::User="$(id -un)" download "$package" >/dev/null)
  dpkg-deb -x "$scratch"/*.deb "$scratch/root"
else
  # Ubuntu does not have this kernel. With its virtiofsd, a guest needs Linux 6.6 to map files of volumes.
  "$(dirname "$0")/unpack_debian.sh" trixie "$scratch/root" "?reverse-depends(?exact-name($newest))"
fi
version=$(basename "$scratch"/root/boot/vmlinuz-*)
version=${version#vmlinuz-}
kernel=$target/boot/vmlinuz-$version

if [ ! -e "$kernel" ]; then
  modules=$scratch/root/lib/modules/$version
  [ -d "$modules" ] || modules=$scratch/root/usr/lib/modules/$version
  mkdir -p "$target/boot" "$target/lib/modules"
  cp -R "$modules" "$target/lib/modules/"
  # Last, because an agent uses a kernel as soon as it has this name.
  cp "$scratch/root/boot/vmlinuz-$version" "$target/boot/new"
  mv "$target/boot/new" "$kernel"
fi
echo "fetch_vm_kernel: the kernel is $kernel"
