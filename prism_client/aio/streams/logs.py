"""Reads the logged output of the commands in a sandbox."""

import time
from collections.abc import AsyncIterator
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection, Reconnection
from prism_client.errors import UnreachableError
from prism_client.failures import is_recovering
from prism_contract.rpc.status import RemoteError

#: A call that lasts this long has ended an outage, even without output. A failure comes sooner.
_STABLE_S: Final = 60.0


async def stream_logs(
    connection: Connection, request: pb.StreamLogsRequest
) -> AsyncIterator[pb.StreamLogsResponse]:
    """Yield the output of a sandbox in pieces. A broken stream is resumed without repetition.

    The server sends the output of one command after the other, so only the pieces of each command
    are in order of time. After a break, this function skips the pieces that it has already yielded.

    Raises:
        RemoteError: The server reported an error, or the stream broke and could not be resumed
            within the connection's timeout.
        UnreachableError: No control node accepts a connection.
        ClientError: The server sent nothing for as long as the connection's timeout. This does not
            apply if `request.follow` is set: a sandbox may write nothing for days.
    """
    reconnection = Reconnection(connection)
    idle_timeout_s = None if request.follow else connection.timeout_s
    is_first_call = True
    # For each command: the time of its last yielded piece, and the number of pieces with that time.
    positions: dict[str, tuple[int, int]] = {}
    has_tail = request.HasField("tail_lines")
    while True:
        skipped = dict(positions)
        began_s = time.monotonic()
        try:
            async for piece in connection.stream(
                lambda stubs: stubs.sandboxes.StreamLogs, request, idle_timeout_s=idle_timeout_s
            ):
                time_ns = piece.time.ToNanoseconds()
                last_ns, count = skipped.pop(piece.exec_id, (0, 0))
                if time_ns < last_ns or (time_ns == last_ns and count):
                    skipped[piece.exec_id] = (last_ns, count - (time_ns == last_ns))
                    continue
                yield piece
                # A repeated call must begin with all output that may still be missing.
                is_oldest = not positions or time_ns < request.since.ToNanoseconds()
                if request.exec_id or (has_tail and is_oldest):
                    request.since.CopyFrom(piece.time)
                    request.ClearField("tail_lines")
                last_ns, count = positions.get(piece.exec_id, (0, 0))
                positions[piece.exec_id] = (time_ns, count + 1 if time_ns == last_ns else 1)
                reconnection.reset()
            return
        except (RemoteError, UnreachableError) as error:
            if isinstance(error, UnreachableError) and is_first_call:
                raise
            was_stable = time.monotonic() - began_s > max(_STABLE_S, connection.timeout_s)
            if was_stable and isinstance(error, RemoteError) and not is_recovering(error):
                reconnection.reset()  # a later outage gets its own timeout
            await reconnection.wait(error)
            is_first_call = False
