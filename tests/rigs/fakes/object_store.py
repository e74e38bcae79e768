"""An S3 server for tests (moto), which can fail in the middle of an answer or send wrong bytes."""

import contextlib
import functools
import io
import logging
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from unittest import mock

from prism_agent.data.object_store.bucket import Bucket, parse_location

SECRET = "secret-of-the-object-store"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": SECRET}


class ObjectStore:
    """A bucket.

    Attributes:
        url: For --object-store.
        fault: What happens to the reads of packs: "", "breaks", "hangs" or "lies". With "refuses",
            writes and removals fail instead. With "holds", the record of a folder waits for `go`.
            With "away", all requests get the status 503. With "slow", each takes 1.5 s longer.
        fault_at: If set, only reads with these bytes fail, and exactly there.
        requests: Number of all requests.
        written_bytes: Size of all objects that were written.
    """

    def __init__(self) -> None:
        from moto.moto_server.werkzeug_app import create_backend_app

        self._app = create_backend_app("s3")
        self._name = f"test-{uuid.uuid4().hex}"
        self._app.test_client().put(f"/{self._name}")
        self.url = self.fault = ""
        self.fault_at = b""
        self.requests = self.written_bytes = 0
        self.go = threading.Event()
        #: A list of moto fails if another thread removes an object meanwhile.
        self._lock = threading.Lock()

    def bucket(self) -> Bucket:
        return Bucket(parse_location(self.url, "url"))

    @functools.cached_property
    def _whole_bucket(self) -> Bucket:
        """One client for all lists: tests poll them, and a new client needs much CPU time."""
        return Bucket(parse_location(self.url.removesuffix("/prism"), "url"))

    def objects(self) -> dict[str, int]:
        """Return the sizes of all objects, by FOLDER/NAME."""
        return self._whole_bucket.sizes("prism")

    def sizes(self) -> dict[str, int]:
        """Return the sizes of all objects without a request, so also during a fault."""
        from moto.core import DEFAULT_ACCOUNT_ID
        from moto.s3.models import s3_backends

        keys = s3_backends[DEFAULT_ACCOUNT_ID]["aws"].buckets[self._name].keys
        # Unlike a list of items, a list of keys is made without a switch to the server's threads.
        names = [*dict.keys(keys)]
        return {name: sum(it.size for it in dict.get(keys, name, ())) for name in names}

    def folders(self) -> set[str]:
        return {key.partition("/")[0] for key in self.objects()}

    def listen(self, address: str) -> None:
        self.url = f"http://{address}/{self._name}/prism"

    def __call__(self, request: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        method = request["REQUEST_METHOD"]
        fault = self.fault
        self.requests += 1
        if fault == "slow":
            time.sleep(1.5)  # the fault
        if fault == "away":
            request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
            start("503 Service Unavailable", [])
            yield b"<Error><Code>ServiceUnavailable</Code></Error>"
            return
        if fault == "refuses" and method != "GET":
            request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
            start("403 Forbidden", [])
            yield b"<Error><Code>AccessDenied</Code></Error>"
            return
        if fault == "holds" and method == "PUT" and request["PATH_INFO"].endswith(".json"):
            self.go.wait()
        size = int(request.get("CONTENT_LENGTH") or 0)
        self.written_bytes += size
        if size:  # a client that is frozen must not hold the lock
            request["wsgi.input"] = io.BytesIO(request["wsgi.input"].read(size))
        with self._lock, contextlib.closing(self._app(request, start)) as parts:
            data = b"".join(parts)
        if method != "GET" or "HTTP_RANGE" not in request or self.fault_at not in data:
            yield data
            return
        half = data.index(self.fault_at) if self.fault_at else len(data) // 2
        yield data[:half]
        if fault == "hangs":
            self.go.wait()
        elif fault == "lies":
            yield bytes([data[half] ^ 1]) + data[half + 1 :]
        elif fault != "breaks":
            yield data[half:]


@contextlib.contextmanager
def run_object_store(host: str = "127.0.0.1") -> Iterator[ObjectStore]:
    """Serve a new bucket. Agents that start meanwhile may use it."""
    from werkzeug.serving import make_server

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    store = ObjectStore()
    server = make_server(host, 0, store, threaded=True)
    store.listen(f"{host}:{server.port}")
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    try:
        with mock.patch.dict(os.environ, CREDENTIALS):
            yield store
    finally:
        store.go.set()
        server.shutdown()
        thread.join()
