"""Requests to Docker's API. An input is a line with the method and the URL, and a JSON body.

The engine has the container `web`. Its cluster has all images, and refuses all other calls.
"""

import asyncio
import contextlib
import json
import re
import warnings
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import h11
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.docker.engine import Engine
from prism_cli.docker.http import Call
from prism_cli.docker.routes import containers, networks, streams, system, volumes  # noqa: F401
from prism_client.local_tree import LocalTree
from prism_contract.errors import NotFoundError, PrismError

#: Builds, images and archives are left out: they use the network and the files of this machine.
_PATHS = re.compile(r"/(containers|networks|volumes|events)(?!.*/(archive|export|changes)).*")
#: A request that still runs after so many iterations of the loop waits for an event.
_ITERATIONS = 50


class _Cluster:
    """Stands for the connection to a cluster."""

    timeout_s = 30.0

    async def call(self, _method: Any, request: Any, *_: Any, **__: Any) -> Any:
        if isinstance(request, image_pb2.GetImageRequest):
            return image_pb2.Image(config_json='{"config": {"Cmd": ["sh"]}}')
        raise NotFoundError("refused")

    async def pages(self, *_: Any, **__: Any) -> AsyncIterator[Any]:
        for page in ():
            yield page

    def in_one_region(self) -> "_Cluster":
        return self


class _Client:
    """Stands for a socket, and discards the response."""

    def write(self, data: bytes) -> None: ...

    def close(self) -> None: ...

    async def drain(self) -> None: ...

    def is_closing(self) -> bool:
        return False

    def get_extra_info(self, name: str) -> None:
        raise OSError(name)


async def _request(engine: Engine, data: bytes) -> None:
    line, _, body = data.partition(b"\n")
    parser = h11.Connection(h11.SERVER)
    parser.receive_data(b"%b HTTP/1.0\r\nContent-Length: %d\r\n\r\n%b" % (line, len(body), body))
    client: Any = _Client()
    with contextlib.suppress(PrismError, h11.RemoteProtocolError):
        call = Call(parser, parser.next_event(), asyncio.StreamReader(), client)
        if not _PATHS.fullmatch(call.path):
            return
        task = asyncio.get_running_loop().create_task(engine.handle(call))  # ends with the loop
        for _ in range(_ITERATIONS):
            await asyncio.sleep(0)
            if task.done():
                json.dumps(task.result(), allow_nan=False)
                return


async def _run(data: bytes) -> None:
    cluster: Any = _Cluster()
    engine = Engine(cluster, sandbox_pb2.CreateSandboxRequest(), {}, lambda _line: None)
    await _request(engine, b'POST /containers/create?name=web\n{"Image": "a"}')
    assert engine.containers
    await _request(engine, data)
    # An accepted request must not break later ones.
    for key in list(engine.containers)[-1:]:
        await _request(engine, f"GET /containers/{key}/json".encode())
        await _request(engine, f"POST /containers/{key}/start".encode())
    await _request(engine, b"GET /containers/json?all=1")


def run(data: bytes) -> None:
    with (
        # An input must not create directories or open ports on this machine.
        patch.object(LocalTree, "create", lambda _: None),
        patch("prism_cli.docker.container.listen", lambda _: _Client()),
        warnings.catch_warnings(action="ignore"),  # `re` warns about some filters
    ):
        asyncio.run(_run(data))
