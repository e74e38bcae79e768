"""The gateway's HTTP server with an application that accepts everything, for tests of its memory.

It prints its port, and runs until it is killed.
"""

import asyncio
from functools import partial
from typing import Any

import uvicorn
import uvloop

from prism_contract.limits import MIB
from prism_gateway.protocol import LimitedProtocol, SmallSocketProtocol
from prism_gateway.responses import DisconnectedError, RefusedError, read_body, send_error


async def _answer(scope: Any, receive: Any, send: Any) -> None:
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        while (await receive())["type"] != "websocket.disconnect":
            pass
        return
    try:
        await read_body(receive, 4 * MIB)
    except RefusedError as error:
        await send_error(send, error)
    except DisconnectedError:
        pass
    else:
        await send({"type": "http.response.start", "status": 204, "headers": []})
        await send({"type": "http.response.body"})


async def _serve() -> None:
    config = uvicorn.Config(
        _answer,
        http=LimitedProtocol,
        ws=SmallSocketProtocol,
        ws_max_size=16 * MIB,
        ws_per_message_deflate=False,
        lifespan="off",
        log_config=None,
    )
    config.load()
    make = partial(LimitedProtocol, config, uvicorn.server.ServerState(), {})
    server = await asyncio.get_running_loop().create_server(make, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(_serve())
