"""Reads the logged output of the commands in a sandbox."""

from collections.abc import AsyncIterator

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection, Reconnection
from prism_client.errors import UnreachableError
from prism_contract.rpc.status import RemoteError


async def stream_logs(
    connection: Connection, request: pb.StreamLogsRequest
) -> AsyncIterator[pb.StreamLogsResponse]:
    """Yield the output of a sandbox in pieces. A broken stream is resumed without repetition.

    The stream resumes at the timestamp of the last piece. The server then sends all pieces with
    that timestamp again, and this function skips the ones that it has already yielded.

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
    # The number of yielded pieces whose timestamp is `request.since`.
    seen_at_time = 0
    while True:
        skip = seen_at_time
        try:
            async for piece in connection.stream(
                lambda stubs: stubs.sandboxes.StreamLogs, request, idle_timeout_s=idle_timeout_s
            ):
                has_same_time = piece.time == request.since and piece.HasField("time")
                if has_same_time and skip:
                    skip -= 1
                    continue
                yield piece
                seen_at_time = seen_at_time + 1 if has_same_time else 1
                if piece.HasField("time"):
                    request.since.CopyFrom(piece.time)
                    request.ClearField("tail_lines")
                reconnection.reset()
            return
        except (RemoteError, UnreachableError) as error:
            if isinstance(error, UnreachableError) and is_first_call:
                raise
            await reconnection.wait(error)
            is_first_call = False
