"""A WebSocket client for tests."""

import json
import socket
from collections.abc import Mapping
from typing import Any, Self

from wsproto import ConnectionType, WSConnection, events


class SocketClient:
    """Opens a WebSocket at a gateway, and closes it at the end of the block.

    Attributes:
        status: HTTP status; 101 if the gateway has accepted the WebSocket.
        close_code: Code with which the gateway has closed the WebSocket; None before that.
    """

    def __init__(self, address: str, path: str, headers: Mapping[str, str] | None = None) -> None:
        self._protocol = WSConnection(ConnectionType.CLIENT)
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=30)
        extra = [(name.encode(), value.encode()) for name, value in (headers or {}).items()]
        self._send(events.Request(host=address, target=path, extra_headers=extra))
        first = self._next()
        self.status = getattr(first, "status_code", 101)
        self.close_code: int | None = None
        self.close_reason = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def send(self, message: bytes | Mapping[str, Any]) -> None:
        """Send bytes, or a message as JSON."""
        is_bytes = isinstance(message, bytes)
        kind = events.BytesMessage if is_bytes else events.TextMessage
        self._send(kind(message if is_bytes else json.dumps(message)))

    def receive(self) -> Any:
        """Return the next message, as bytes or from its JSON; None when the WebSocket is closed."""
        data: Any = None
        while True:
            event = self._next()
            if isinstance(event, events.CloseConnection):
                self.close_code = int(event.code)
                self.close_reason = event.reason or ""
                return None
            data = event.data if data is None else data + event.data
            if event.message_finished:
                return json.loads(data) if isinstance(data, str) else bytes(data)

    def _send(self, event: Any) -> None:
        self._socket.sendall(self._protocol.send(event))

    def _next(self) -> Any:
        while True:
            for event in self._protocol.events():
                return event
            self._protocol.receive_data(self._socket.recv(65536) or None)
