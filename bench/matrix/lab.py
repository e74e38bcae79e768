"""Opens the interfaces of a running cluster, with the programs that serve them."""

import contextlib
import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import httpx2

from bench.matrix import sides
from bench.matrix.sides import Side, program
from prism_client import Prism
from tests.rigs.ports import free_port
from tests.rigs.waiting import wait_for

#: The interfaces of Prism besides the SDK, which each run needs.
INTERFACES: Final = ("async-sdk", "cli", "rest", "mcp", "e2b", "docker-api", "ssh")
#: It imports the code that PYTHONPATH names.
PRISMCTL: Final = Path(sys.executable).with_name("prismctl")


def _start(stack: contextlib.ExitStack, *argv: str | Path, **options: Any) -> Any:
    process = stack.enter_context(subprocess.Popen(argv, stdin=subprocess.DEVNULL, **options))
    stack.callback(process.terminate)
    return process


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def variables_for(directory: Path, api: str, token: str) -> dict[str, str]:
    """Return an environment in which programs use this cluster, and no settings of the user."""
    kept = {name: it for name, it in os.environ.items() if not name.startswith("PRISM_")}
    home = {"HOME": str(directory), "XDG_CONFIG_HOME": str(directory / "config")}
    return {**kept, **home, "PRISM_API": api, "PRISM_TOKEN": token}


@contextlib.contextmanager
def open_sides(
    directory: Path, api: str, token: str, image: str, names: Collection[str]
) -> Iterator[list[Side]]:
    """Return the SDK, the bare mechanism, and the interfaces with these names, in that order."""
    env = variables_for(directory, api, token)
    prismctl = partial(program, PRISMCTL, env=env)
    with contextlib.ExitStack() as stack:
        log = stack.enter_context((directory / "servers.log").open("w"))
        prism = stack.enter_context(contextlib.closing(Prism(api, token=token)))
        sandbox = stack.enter_context(prism.create(image, cpu=2))
        sdk = sides.Sdk(prism, sandbox, image, stack)
        port = free_port()
        gateway = f"http://127.0.0.1:{port}"
        if {"rest", "mcp", "e2b"} & {*names}:
            flags = (f"--listen=127.0.0.1:{port}", f"--api={api}", f"--e2b-image={image}")
            _start(stack, PRISMCTL.with_name("prism-gateway"), *flags, env=env, stderr=log)
            wait_for("the gateway", partial(_listens, port))
        http = httpx2.Client(
            base_url=gateway,
            headers={"Authorization": f"Bearer {token}"},
            timeout=sides.TIMEOUT_S,
            trust_env=False,
        )
        stack.enter_context(http)

        def docker_api() -> Side:
            argv = (PRISMCTL, "docker", "--cpu=2", "serve")
            server = _start(stack, *argv, env=env, stdout=subprocess.PIPE, stderr=log, text=True)
            exported = dict(it.split("=", 1) for it in shlex.split(server.stdout.readline())[1:])
            return sides.DockerApi(exported["DOCKER_HOST"], image, stack)

        def ssh() -> Side:
            prismctl("ssh", "setup")
            return sides.Ssh(sdk, directory / ".ssh/config", env, stack)

        openers = {
            "async-sdk": partial(sides.AsyncSdk, sdk, api, token, image, stack),
            "cli": partial(sides.Cli, sdk, prismctl, image),
            "rest": partial(sides.Rest, sdk, http, image),
            "mcp": partial(sides.Mcp, sdk, http),
            "e2b": partial(sides.E2b, gateway, token, stack),
            "docker-api": docker_api,
            "ssh": ssh,
        }
        yield [sdk, sides.Bare(directory / "bare"), *(openers[name]() for name in names)]
