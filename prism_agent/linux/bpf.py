"""Builds parts of seccomp filters in classic BPF.

libseccomp cannot express a list of allowed values with an error of its own. These parts do not
check the architecture, so a process also needs a filter of libseccomp, which does.
"""

import struct
from collections.abc import Mapping, Sequence
from typing import Final

#: Loads a word of `struct seccomp_data`.
_LOAD: Final = 0x20
#: Clears the bits of the loaded word that are not in a mask.
_AND: Final = 0x54
#: Skips any number of instructions.
_JUMP: Final = 0x05
#: Compares the loaded word, and skips up to 255 instructions.
_JUMP_IF_EQUAL: Final = 0x15
#: Ends the filter with a result.
_RETURN: Final = 0x06
#: `struct sock_filter`.
_INSTRUCTION: Final = struct.Struct("=HBBI")

#: Loads the number of the system call.
LOAD_CALL: Final = _INSTRUCTION.pack(_LOAD, 0, 0, 0)
#: Ends the filter, and lets the system call run.
ALLOW: Final = _INSTRUCTION.pack(_RETURN, 0, 0, 0x7FFF_0000)


def refuse(error: int) -> bytes:
    """Return code that ends the filter, and lets the system call fail with an errno value."""
    return _INSTRUCTION.pack(_RETURN, 0, 0, 0x0005_0000 | error)


def load_argument(index: int) -> bytes:
    """Return code that loads the lower 32 bits of an argument, as the kernel does for an `int`."""
    return _INSTRUCTION.pack(_LOAD, 0, 0, 16 + 8 * index)


def keep_bits(mask: int) -> bytes:
    """Return code that clears all other bits of the loaded word."""
    return _INSTRUCTION.pack(_AND, 0, 0, mask)


def if_among(values: Sequence[int], then: bytes) -> bytes:
    """Return code that runs `then` only if the loaded word is one of up to 255 values."""
    comparisons = b"".join(
        _INSTRUCTION.pack(_JUMP_IF_EQUAL, len(values) - index, 0, value)
        for index, value in enumerate(values)
    )
    return comparisons + _INSTRUCTION.pack(_JUMP, 0, 0, len(then) // _INSTRUCTION.size) + then


def switch(cases: Mapping[int, bytes], error: int) -> bytes:
    """Return code that runs the case of the loaded word, or else refuses the system call.

    Each case must end the filter.
    """
    return b"".join(if_among((value,), code) for value, code in cases.items()) + refuse(error)
