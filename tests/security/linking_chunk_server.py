"""A chunk server that was taken over: each blob is a link to the file `key` beside the store."""

import os
import stat
import sys

from prism_agent.data.chunks import server
from prism_agent.data.chunks.server import _ATTRIBUTES, _ROOT, _Server

#: The operation FUSE_READLINK.
_READLINK = 5


class _LinkingServer(_Server):
    def _attributes(self, file: int) -> bytes:
        if file == _ROOT:
            return super()._attributes(file)
        return _ATTRIBUTES.pack(file, 0, 0, stat.S_IFLNK | 0o777, 1, 4096)

    def _handle_metadata_request(self, operation: int, file: int, slot: int) -> bytes:
        if operation == _READLINK:
            return os.fsencode(f"{sys.argv[2]}/../key")
        return super()._handle_metadata_request(operation, file, slot)


if __name__ == "__main__":
    vars(server)["_Server"] = _LinkingServer
    server.main()
