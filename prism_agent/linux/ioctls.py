"""The `ioctl` requests that programs in a sandbox may make, and the filter for them.

Each file system has requests of its own, and many need no capability: `XFS_IOC_SWAPEXT` exchanges
the blocks of two files. All requests that are not listed here fail with ENOTTY, as if the file did
not know them. Programs expect that. The numbers are the same on x86-64 and ARM64.
"""

import errno
from typing import Final

from prism_agent.linux import bpf

_TERMINALS: Final = (
    # TCGETS to TIOCOUTQ: settings, flow control, the controlling terminal and its process group.
    # The next one is TIOCSTI, which inserts input.
    *range(0x5401, 0x5412),
    *range(0x5413, 0x541B),  # TIOCGWINSZ to TIOCSSOFTCAR: the size of the window, and modem lines
    0x541E,  # TIOCGSERIAL
    0x5420,  # TIOCPKT
    0x5422,  # TIOCNOTTY
    0x5424,  # TIOCGETD; TIOCSETD would make rarely tested line disciplines reachable
    0x5425, 0x5427, 0x5428,  # TCSBRKP, TIOCSBRK, TIOCCBRK
    0x5429,  # TIOCGSID
    0x802C542A, 0x402C542B, 0x402C542C, 0x402C542D,  # TCGETS2, TCSETS2, TCSETSW2, TCSETSF2
    0x80045430, 0x40045431, 0x5441,  # TIOCGPTN, TIOCSPTLCK, TIOCGPTPEER: open a pseudo terminal
    0x40045436,  # TIOCSIG
    0x80045432, 0x80045438, 0x80045439, 0x80045440,  # TIOCGDEV, TIOCGPKT, TIOCGPTLCK, TIOCGEXCL
)  # fmt: skip
#: FIONREAD, FIONBIO, FIONCLEX, FIOCLEX, FIOASYNC, FIOQSIZE.
_DESCRIPTORS: Final = (0x541B, 0x5421, 0x5450, 0x5451, 0x5452, 0x5460)
_SOCKETS: Final = (
    *range(0x8901, 0x8908),  # FIOSETOWN to SIOCGSTAMPNS: who gets signals, urgent data, times
    0x80108906, 0x80108907,  # SIOCGSTAMP_NEW, SIOCGSTAMPNS_NEW
    0x894B,  # SIOCOUTQNSD
    0x8910, 0x8912, 0x8913, 0x8933,  # SIOCGIFNAME, SIOCGIFCONF, SIOCGIFFLAGS, SIOCGIFINDEX
    0x8915, 0x8917, 0x8919, 0x891B, 0x8927,  # SIOCGIFADDR, -DSTADDR, -BRDADDR, -NETMASK, -HWADDR
    0x891D, 0x8921, 0x8942, 0x8970,  # SIOCGIFMETRIC, SIOCGIFMTU, SIOCGIFTXQLEN, SIOCGIFMAP
    0x8946,  # SIOCETHTOOL; `psutil.net_if_stats` fails without it
    0x8954,  # SIOCGARP
)  # fmt: skip
_FILES: Final = (
    0x40049409, 0x4020940D,  # FICLONE, FICLONERANGE: `cp --reflink`
    0x2, 0xC020660B,  # FIGETBSZ, FS_IOC_FIEMAP: older versions of `cp` find holes with them
    0x80086601, 0x40086602,  # FS_IOC_GETFLAGS, FS_IOC_SETFLAGS: `lsattr` and `chattr`
    0x801C581F, 0x80087601,  # FS_IOC_FSGETXATTR, FS_IOC_GETVERSION
)  # fmt: skip
_OTHERS: Final = (
    0x80045200,  # RNDGETENTCNT
    *range(0xB701, 0xB705),  # NS_GET_USERNS to NS_GET_OWNER_UID: `lsns`
    0xC0502100, 0xC0182101,  # SECCOMP_IOCTL_NOTIF_RECV and -SEND, for the supervisor
    0x40082102, 0x80082102,  # SECCOMP_IOCTL_NOTIF_ID_VALID, also with its number before Linux 5.9
)  # fmt: skip
ALLOWED: Final = (*_TERMINALS, *_DESCRIPTORS, *_SOCKETS, *_FILES, *_OTHERS)

#: The second byte of a request names its family. In these families, a sandbox with devices may make
#: only the same requests as any other sandbox.
_CLOSED_FAMILIES: Final = (
    ord("T"), 0x89,  # terminals, sockets
    ord("f"), ord("v"), ord("X"), 0x15, 0x94,  # all file systems; ext4, XFS and Btrfs
    0xF5, 0xBC, 0x5A, ord("n"), ord("r"),  # F2FS, bcachefs, ZFS, NILFS, FAT
    0x97, 0xCF, ord("o"),  # Ceph, SMB, OCFS2
)  # fmt: skip


def build_filter(call: int, *, has_devices: bool) -> bytes:
    """Return the filter as a BPF program. It must be used with one that checks the architecture.

    Args:
        call: The number of the system call `ioctl`.
        has_devices: Whether to allow the requests of all drivers too. A filter cannot see to which
            file a request goes, and nobody has a list for each driver.
    """
    refuse = bpf.refuse(errno.ENOTTY)
    unlisted = refuse
    if has_devices:
        families = [family << 8 for family in _CLOSED_FAMILIES]
        unlisted = bpf.keep_bits(0xFF00) + bpf.if_among(families, refuse) + bpf.ALLOW
    check_request = bpf.load_argument(1) + bpf.if_among(ALLOWED, bpf.ALLOW) + unlisted
    return bpf.LOAD_CALL + bpf.if_among((call,), check_request) + bpf.ALLOW
