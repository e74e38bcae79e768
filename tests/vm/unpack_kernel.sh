#!/bin/sh
# Downloads Debian's standard kernel into a directory, without installing it:
# tests/vm/unpack_kernel.sh DIRECTORY SUITE|ROOT
#
# SUITE is a release, such as trixie. With an absolute path ROOT,
# the kernel and BusyBox are copied from the system in that directory.
# The directory then has vmlinuz, its modules in lib/modules, and an initrd that mounts this machine's
# files as the root, by 9P, and runs inside.sh.
set -eu
repository=$(realpath "$(dirname "$0")/../..")
cd "$1"

if [ -d "$2" ]; then
  mkdir bin lib
  cp -a "$2/boot" .
  cp -a "$2/lib/modules" lib/
  cp "$2/bin/busybox" bin/
else
  "$repository/deploy/unpack_debian.sh" "$2" . busybox-static \
    '?reverse-depends(?exact-name(linux-image-amd64))'
  # From Debian 13 on, packages have these directories in /usr.
  [ -d lib ] || mv usr/lib usr/bin .
fi
mv boot/vmlinuz-* vmlinuz
version=$(ls lib/modules)
PATH="$PATH:/sbin:/usr/sbin"
# depmod would decompress thousands of drivers for hardware that the machine does not have.
(cd "lib/modules/$version/kernel" && rm -rf sound drivers/gpu drivers/media drivers/net/*/)
depmod -b "$PWD" "$version"

mkdir -p initrd.files/bin initrd.files/modules initrd.files/root
cp bin/busybox initrd.files/bin/
number=10
for module in virtio_pci 9pnet_virtio 9p overlay; do
  modprobe -d "$PWD" -S "$version" --show-depends "$module"
done | awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r file; do
  # The numbers keep the order in which the modules must be loaded.
  xz -dcf "$file" >"initrd.files/modules/$number"
  number=$((number + 1))
done
cat >initrd.files/init <<'EOF'
#!/bin/busybox sh
for module in /modules/*; do
  /bin/busybox insmod "$module"
done
/bin/busybox mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000 root /root
exec /bin/busybox switch_root /root "$repository/tests/vm/inside.sh"
EOF
chmod +x initrd.files/init
(cd initrd.files && find . | cpio -o -H newc --quiet) >initrd
rm -rf initrd.files boot bin usr
