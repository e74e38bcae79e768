"""A worker whose build does what a hostile template might do to it. The image says what."""

import asyncio
import json
import os
import resource
import socket
import tempfile
from pathlib import Path
from typing import Any

from prism_client.failures import Deadline
from prism_gateway.e2b.templates import worker


def _find_rights() -> dict[str, Any]:
    lines = Path("/proc/self/status").read_text().splitlines()
    status = dict(line.split(":", 1) for line in lines)
    try:
        tempfile.TemporaryFile(dir="/tmp").close()
    except PermissionError:
        is_confined = True
    else:
        is_confined = False
    socket.getaddrinfo("localhost", 80)
    return {
        "is_confined": is_confined,
        "environment": dict(os.environ),
        "users": status["Uid"].split(),
        "no_new_privileges": status["NoNewPrivs"].strip(),
        "files": os.listdir(),
    }


async def _build(connection: Any, _root: Path, image: str, options: Any, _more: Any) -> None:
    match image:
        case "memory":
            options["on_output"]("starting\n")
            bytearray(1 << 30)
        case "cpu":
            resource.setrlimit(resource.RLIMIT_CPU, (1, 2))
            while True:
                pass
        case "flood":
            for _ in range(40):
                print(json.dumps({"line": "x" * 250_000}), flush=True)
        case "cut":
            os.write(1, b'{"line":"')
            os.abort()
        case "wait":
            options["on_output"](f"{os.getpid()}\n")
            await asyncio.Event().wait()
        case "certificate":
            link = await connection.connect(Deadline(30))
            options["on_output"](f"{link.authorities and len(link.authorities.pem)}\n")
        case "rights":
            options["on_output"](f"{json.dumps(_find_rights())}\n")


worker.build_image = _build  # type: ignore[assignment]
worker.main()
