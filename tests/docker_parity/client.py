"""A client of Docker's API that keeps each field of each answer."""

import base64
import http.client
import io
import json
import re
import socket
import tarfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

_TIMEOUT_S: Final = 120
#: What differs from run to run.
_CHANGING: Final = (
    (r"\b[0-9a-f]{64}\b", "ID"),
    (r"\b[0-9a-f]{12}\b", "SHORT-ID"),
    (r"2\d{3}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)", "TIME"),
    (r"Less than a second|About a minute|\d+ (second|minute)s?", "AGE"),
)
#: Of these numbers, only the sign is compared.
_MEASURED: Final = re.compile(r"Created|time(Nano)?|Size\w*|SpaceReclaimed|\w*usage|current")
#: Lists without an order, and the field by which they are sorted.
_UNORDERED: Final = {"Mounts": "Destination", "Ports": "PrivatePort"}


class Client:
    """Sends requests to one daemon.

    Args:
        path: The socket of the daemon.
        directory: An empty directory for a bind mount.
        port: A free port.

    Attributes:
        answers: The status and the content of each answer, by its name.
    """

    def __init__(self, path: Path, directory: Path, port: int) -> None:
        self._path = path
        self.directory = directory
        self.port = port
        self.answers: dict[str, Any] = {}

    def now(self) -> str:
        """Return the time as a parameter."""
        return f"{time.time():.9f}"

    def send(self, request: str, body: Any = None, /, **query: Any) -> dict[str, Any]:
        """Send a request such as `GET /info`, and return the answer."""
        method, path = request.split()
        texts = {key: json.dumps(it) if isinstance(it, dict) else it for key, it in query.items()}
        is_json = isinstance(body, dict)
        headers = {
            "Content-Type": "application/x-tar" if isinstance(body, bytes) else "application/json"
        }
        with closing(http.client.HTTPConnection("docker")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(_TIMEOUT_S)
            connection.sock.connect(str(self._path))
            data = json.dumps(body) if is_json else body
            connection.request(method, f"/v1.44{path}?{urlencode(texts)}", data, headers)
            with connection.getresponse() as response:
                content = _decode(response.read(), response.getheader("Content-Type", ""))
        answer = {"status": response.status, "body": content}
        if header := response.getheader("X-Docker-Container-Path-Stat"):
            answer["stat"] = json.loads(base64.b64decode(header))
        return answer

    def ask(self, name: str, request: str, body: Any = None, /, **query: Any) -> Any:
        """Send a request, keep its answer, and return its body.

        With the parameter `only`, just this field of each item of a list is kept.
        """
        only = query.pop("only", "")
        answer = self.send(request, body, **query)
        if only and isinstance(answer["body"], list):
            answer["body"] = " ".join(str(each[only]) for each in answer["body"])
        self.answers[name] = _normalise(answer)
        return answer["body"]


def _decode(data: bytes, kind: str) -> Any:
    if data and kind == "application/json":
        values = [json.loads(line) for line in data.splitlines()]
        return values if len(values) > 1 else values[0]
    if kind == "application/x-tar":
        with tarfile.open(fileobj=io.BytesIO(data)) as tar:
            return [
                f"{it.name} {it.mode & 0o7777:o} {it.uid} {it.size} {it.linkname}" for it in tar
            ]
    streams: dict[str, str] = {}
    while data[:4] in (b"\1\0\0\0", b"\2\0\0\0"):
        name = "stdout" if data[0] == 1 else "stderr"
        end = 8 + int.from_bytes(data[4:8])
        streams[name] = streams.get(name, "") + data[8:end].decode()
        data = data[end:]
    return streams or data.decode()


def _normalise(value: Any, name: str = "") -> Any:
    if isinstance(value, dict):
        return {_normalise(key): _normalise(each, key) for key, each in value.items()}
    if isinstance(value, list):
        if name in _UNORDERED:
            value = sorted(value, key=lambda each: str(each.get(_UNORDERED[name])))
        return [_normalise(each) for each in value]
    if name == "execDuration":
        return "AGE"
    if isinstance(value, str):
        for pattern, word in _CHANGING:
            value = re.sub(pattern, word, value)
    elif isinstance(value, int) and value > 0 and _MEASURED.fullmatch(name):
        return "POSITIVE"
    return value
