"""The native fast path of the chunk server: serves reads whose chunks are stored locally.

It keeps the last chunks that it has verified in memory. `reads.c` describes the functions.
"""

import ctypes
from pathlib import Path
from typing import Final

from blake3 import blake3

from prism_agent.data.chunks.blob import CHUNK_BYTES

#: For `reads_allow`, in place of the number of a chunk.
ALL_CHUNKS: Final = 0xFFFF_FFFF
#: Maximum size of a read.
READ_BYTES_MAX: Final = 512 * 1024
#: The C buffer with the data to hash.
_Chunk = ctypes.c_char * CHUNK_BYTES
#: The C buffer that receives the BLAKE3 hash.
_Digest = ctypes.c_char * 32


def _hash(data: int, size: int, digest: int) -> None:
    """Compute a digest for the library. The package has no C interface, but releases the GIL."""
    result = blake3(memoryview(_Chunk.from_address(data)).cast("B")[:size]).digest()
    _Digest.from_address(digest).raw = result


_HASH: Final = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)(_hash)


def load() -> ctypes.CDLL:
    """Return the library."""
    library = ctypes.CDLL(str(Path(__file__).with_name("libprism-reads.so")))
    number = ctypes.c_uint32
    pointer = ctypes.c_void_p
    size = ctypes.c_size_t
    library.reads_add.argtypes = (number, ctypes.c_char_p, pointer, size)
    library.reads_allow.argtypes = (number, number)
    library.reads_remove.argtypes = (number,)
    library.reads_serve.argtypes = (ctypes.c_int, pointer, size, pointer)
    if library.reads_init(_HASH):
        raise MemoryError
    return library
