"""The native fast path of the chunk server: serves reads whose chunks are stored locally.

Such a read takes less than half of the CPU time that it takes in Python, and threads do not wait
for each other. `reads.c` describes the functions.
"""

import ctypes
from pathlib import Path
from typing import Final

#: For `reads_allow`, in place of the number of a chunk.
ALL_CHUNKS: Final = 0xFFFF_FFFF
#: Maximum size of a read. Twice this size must fit into a pipe.
READ_BYTES_MAX: Final = 512 * 1024
#: Size of the buffer of one thread: a block that ends with the header of a response, and the data.
BUFFER_BYTES: Final = 4096 + READ_BYTES_MAX


def load() -> ctypes.CDLL:
    """Return the library."""
    library = ctypes.CDLL(str(Path(__file__).with_name("libprism-reads.so")))
    number, pointer, size = ctypes.c_uint32, ctypes.c_void_p, ctypes.c_size_t
    library.reads_add.argtypes = (number, ctypes.c_char_p, ctypes.c_int64)
    library.reads_allow.argtypes = (number, number)
    library.reads_remove.argtypes = (number,)
    library.reads_serve.argtypes = (ctypes.c_int, pointer, size, pointer)
    return library
