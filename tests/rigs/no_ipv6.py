"""Runs a command as if the kernel had no IPv6: it cannot create a socket of that family."""

import ctypes
import errno
import os
import socket
import sys
from typing import Final

#: SCMP_ACT_ALLOW of <seccomp.h>.
_ALLOW: Final = 0x7FFF0000
#: SCMP_ACT_ERRNO of <seccomp.h>, with the error of such a kernel.
_FAIL: Final = 0x00050000 | errno.EAFNOSUPPORT
#: SCMP_CMP_EQ of <seccomp.h>.
_EQUAL: Final = 4


class _Comparison(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("value", ctypes.c_uint64),
        ("unused", ctypes.c_uint64),
    )


def _refuse_ipv6() -> None:
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(library.seccomp_init(_ALLOW))
    call = library.seccomp_syscall_resolve_name(b"socket")
    is_ipv6 = _Comparison(0, _EQUAL, socket.AF_INET6)
    assert library.seccomp_rule_add_array(rules, _FAIL, call, 1, ctypes.byref(is_ipv6)) == 0
    assert library.seccomp_load(rules) == 0


if __name__ == "__main__":
    _refuse_ipv6()
    os.execvp(sys.argv[1], sys.argv[1:])
