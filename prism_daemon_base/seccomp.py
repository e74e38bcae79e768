"""Compiles filters for system calls with libseccomp."""

import ctypes
import functools
import os
from dataclasses import dataclass
from typing import Any, Final

from prism_daemon_base.process import call_libc

#: The action that lets a call pass.
ALLOW: Final = 0x7FFF0000
#: The action that lets a call fail, with the errno value in its low bits.
ERRNO: Final = 0x00050000
#: The attribute SCMP_FLTATR_CTL_OPTIMIZE.
_OPTIMIZE: Final = 8
#: Its value for a binary tree.
_TREE: Final = 2
#: Python lacks this flag and `os.memfd_create` if it was built for an old Linux.
_MFD_CLOEXEC: Final = 1


class SeccompError(Exception):
    """The filters cannot be built, so no sandbox or helper may start."""


class _Compare(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("first", ctypes.c_uint64),
        ("second", ctypes.c_uint64),
    )


@dataclass(frozen=True, slots=True)
class Rule:
    """A rule for one system call.

    Attributes:
        call: Name of the system call.
        error: The errno value that the call fails with; None allows the call. With 0 the call does
            nothing and reports success.
        conditions: When the rule applies, each as (argument index, operator, value, value).
    """

    call: str
    error: int | None
    conditions: tuple[tuple[int, int, int, int], ...] = ()


@functools.cache
def load_library() -> Any:
    """Return libseccomp. Raises a SeccompError."""
    try:
        library = ctypes.CDLL("libseccomp.so.2", use_errno=True)
    except OSError:
        raise SeccompError("libseccomp.so.2 is not installed (Debian: libseccomp2)") from None
    library.seccomp_init.restype = ctypes.c_void_p
    library.seccomp_init.argtypes = [ctypes.c_uint32]
    library.seccomp_release.argtypes = [ctypes.c_void_p]
    library.seccomp_attr_set.argtypes = [ctypes.c_void_p, ctypes.c_int, ctypes.c_uint32]
    library.seccomp_syscall_resolve_name.argtypes = [ctypes.c_char_p]
    library.seccomp_rule_add_array.argtypes = [
        ctypes.c_void_p,
        ctypes.c_uint32,
        ctypes.c_int,
        ctypes.c_uint,
        ctypes.POINTER(_Compare),
    ]
    library.seccomp_export_bpf.argtypes = [ctypes.c_void_p, ctypes.c_int]
    return library


def number_of(call: str) -> int:
    """Return the number of a system call on this architecture.

    Raises:
        SeccompError: libseccomp is missing, or does not know the call.
    """
    number: int = load_library().seccomp_syscall_resolve_name(call.encode())
    if number < 0:
        raise SeccompError(f"libseccomp does not know the system call {call}")
    return number


class Builder:
    """Collects the rules of one filter. `default` is the action for all other calls."""

    def __init__(self, default: int) -> None:
        self._library = load_library()
        self._context = self._library.seccomp_init(default)
        if not self._context:
            raise SeccompError("libseccomp does not work on this machine")
        # When the kernel loads a filter, it evaluates the filter once for each system call. With a
        # linear list this takes a tenth of a sandbox's start time. A binary tree is faster;
        # libseccomp before 2.5 ignores this attribute.
        self._library.seccomp_attr_set(self._context, _OPTIMIZE, _TREE)

    def add(self, rule: Rule) -> None:
        """Add a rule. Skip it if this architecture or libseccomp does not know the call."""
        number = self._library.seccomp_syscall_resolve_name(rule.call.encode())
        if number < 0:
            return
        conditions = (_Compare * len(rule.conditions))(*(_Compare(*c) for c in rule.conditions))
        action = ALLOW if rule.error is None else ERRNO | rule.error
        result = self._library.seccomp_rule_add_array(
            self._context, action, number, len(rule.conditions), conditions
        )
        if result != 0:
            raise SeccompError(f"rule for {rule.call}: {os.strerror(-result)}")

    def export(self) -> bytes:
        """Return the filter as a BPF program, and free the builder."""
        descriptor = call_libc("memfd_create", b"seccomp", _MFD_CLOEXEC)
        try:
            result = self._library.seccomp_export_bpf(self._context, descriptor)
            if result != 0:
                raise SeccompError(f"export: {os.strerror(-result)}")
            return os.pread(descriptor, os.fstat(descriptor).st_size, 0)
        finally:
            os.close(descriptor)
            self._library.seccomp_release(self._context)
