#!/bin/sh
# The first process of the kernel that run.sh starts: mounts file systems, runs pytest, powers off.
export PATH="$repository/.venv/bin:/usr/sbin:/usr/bin:/sbin:/bin" HOME=/root LANG=C.UTF-8

if [ -z "${layered:-}" ]; then
  # An overlay keeps all writes in memory. pivot_root makes it the root, since processes in a chroot
  # cannot create user namespaces.
  mount -t proc proc /proc
  mount -t tmpfs tmpfs /mnt
  mkdir /mnt/upper /mnt/work /mnt/root
  mount -t overlay -o lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work overlay /mnt/root
  cd /mnt/root && pivot_root . mnt
  layered=yes exec chroot . "$0"
fi

umount -l /mnt
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t devtmpfs devtmpfs /dev
mkdir -p /dev/pts /dev/shm
ln -s /proc/self/fd /dev/fd
mount -t devpts devpts /dev/pts
mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs tmpfs /run
mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000 scratch /mnt
mkdir /run/results
mount -t 9p -o trans=virtio,version=9p2000.L results /run/results
ip link set lo up

# The kernel loads most modules itself, with this program.
printf '#!/bin/sh\nexec modprobe -d /mnt "$@"\n' >/run/modprobe
chmod +x /run/modprobe
echo /run/modprobe >/proc/sys/kernel/modprobe
for module in loop fuse tun virtio_blk zram; do
  /run/modprobe -q "$module"
done

# Sandboxes need file systems with idmapped mounts: ext4 for what the tests write, a copy of /usr, and
# an empty directory for the list of packages, since no test installs any here.
mkdir /data
if [ ! -e /mnt/none ]; then
  mkfs.ext4 -q /dev/vdb
  mount /dev/vdb /data
  mkdir /data/packages
  mount --bind /data/packages /var/lib/dpkg
  mount -r -t erofs /dev/vda /usr
fi
sysctl -q -w net.ipv4.ip_forward=1
ulimit -Hn 524288 # as systemd does

# The arguments of pytest, one per line.
set --
while IFS= read -r argument; do
  set -- "$@" "$argument"
done </mnt/arguments
cd "$repository" || exit
echo "vm: Linux $(uname -r)"
# System calls are several times slower here, so tests get more time.
TMPDIR=/data python -m pytest -p no:cacheprovider -o timeout=600 "$@"
echo $? >/mnt/status
python -c 'import ctypes; ctypes.CDLL(None).reboot(0x4321FEDC)' # power off
