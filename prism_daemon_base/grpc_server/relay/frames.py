"""What a front end and a back end send to each other, as lists in MessagePack.

The front end has the client's connection: it is a worker, or a follower. The back end runs the
handlers. It trusts what the front end says about a connection, and checks each caller itself.
The front end chooses the numbers of connections and calls, and never uses one twice.
"""

from typing import Any, Final, TypeAlias

from msgspec import Struct, msgpack

from prism_contract.rpc.tls import CertificateFiles
from prism_daemon_base.grpc_server.connection import PeerCertificate


class _Frame(Struct, array_like=True, gc=False):
    pass


# ── To the back end ──


class Open(_Frame, tag=1):
    """A client has connected. It is anonymous until `Admit`."""

    connection: int
    peer: str
    local_host: str
    certificate: PeerCertificate | None


class Close(_Frame, tag=2):
    """A connection has ended, after all its calls."""

    connection: int


class Begin(_Frame, tag=3):
    """A call has begun.

    Attributes:
        timeout_s: None means that the call has no deadline.
        message: The first message, if it has arrived already and is not compressed.
        is_complete: Whether the client sends no further message.
        encoding: The format of compressed messages.
        is_held: Whether the call begins as after a `Hold`.
    """

    call: int
    connection: int
    method: str
    metadata: tuple[tuple[str, Any], ...]
    timeout_s: float | None
    message: bytes | None = None
    is_complete: bool = False
    encoding: str = "identity"
    is_held: bool = False


class Received(_Frame, tag=4):
    """A message of the client. None means that it has sent all."""

    call: int
    message: bytes | None
    is_compressed: bool


class TooLong(_Frame, tag=5):
    """A message of the client is longer than allowed."""

    call: int


class Sent(_Frame, tag=6):
    """The client has got all data, after a `Write` that asked for this report."""

    call: int


class Cancel(_Frame, tag=7):
    """The client does not wait for the call any more."""

    call: int


# ── To the front end ──


class Start(_Frame, tag=11):
    """Send the headers of a response."""

    call: int
    headers: bytes


class Write(_Frame, tag=12):
    """Send a message. With `reports`, answer with `Sent`."""

    call: int
    message: bytes
    reports: bool


class Finish(_Frame, tag=13):
    """End a call. Further frames about it are ignored."""

    call: int
    trailers: bytes


class Hold(_Frame, tag=14):
    """Pause or resume the client's data for a call (flow control)."""

    call: int
    is_held: bool


class Count(_Frame, tag=15):
    """The unread bytes of an anonymous client have changed. Its front end decides on evictions."""

    connection: int
    change: int


class Admit(_Frame, tag=16):
    """A client has authenticated."""

    connection: int


# ── Only between a worker and its main process ──


class Configure(_Frame, tag=21):
    """The settings of a worker. This is its first frame, and comes again if the TLS files change.

    Attributes:
        regions: The authorities of other regions, in PEM.
    """

    version: int
    message_bytes_max: int
    log_level: int
    files: CertificateFiles | None
    regions: bytes


class Ping(_Frame, tag=22):
    """The main process is alive."""


class Pong(_Frame, tag=23):
    """The answer to `Configure` and `Ping`, with the version of the worker's settings."""

    version: int


class Drain(_Frame, tag=24):
    """Ask the clients to make their next calls elsewhere."""


class Drained(_Frame, tag=25):
    """No further call will begin."""


class Log(_Frame, tag=26):
    """A line for the log of the main process."""

    logger: str
    level: int
    text: str


ToBackEnd: TypeAlias = Open | Close | Begin | Received | TooLong | Sent | Cancel
ToFrontEnd: TypeAlias = Start | Write | Finish | Hold | Count | Admit
FromWorker: TypeAlias = ToBackEnd | Pong | Drained | Log
ToWorker: TypeAlias = ToFrontEnd | Configure | Ping | Drain

encode: Final = msgpack.Encoder().encode
decode_for_back_end: Final = msgpack.Decoder(list[ToBackEnd]).decode
decode_for_front_end: Final = msgpack.Decoder(list[ToFrontEnd]).decode
decode_from_worker: Final = msgpack.Decoder(list[FromWorker]).decode
decode_for_worker: Final = msgpack.Decoder(list[ToWorker]).decode
