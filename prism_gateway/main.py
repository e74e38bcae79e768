"""The command `prism-gateway`: its flags."""

import dataclasses
import gc
import logging
import re
import time
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn

import click
import uvloop
from prism.sandbox.v1.sandbox_pb2 import SandboxSpec

from prism_client.aio.options import apply_environment
from prism_client.arguments import to_seconds
from prism_client.config import SOCKET_PREFIX, ClientConfig, load_config
from prism_contract.addresses import parse_address
from prism_contract.errors import InvalidArgumentError, StartupError
from prism_contract.limits import TTL_S_MAX
from prism_contract.model_urls import parse_model_url
from prism_daemon_base import log, process, settings, tracing

logger = logging.getLogger(__name__)

#: The port of --listen, by default and for an address without one.
_PORT: Final = 8080
_DOMAIN: Final = re.compile(r"(?=.{1,200}$)[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(\.[a-z0-9-]{1,63})*")
_EPILOG = """\b
Examples:
  prism-gateway
  prism-gateway --api=node1:8008,node2:8008,node3:8008 --domain=sandboxes.example.org

For programs that use E2B:
  export E2B_API_URL=http://127.0.0.1:8080/e2b E2B_SANDBOX_URL=http://127.0.0.1:8080
  export E2B_API_KEY=$(prismctl token create e2b --role user -o name)

The gateway needs an operator's token. It finds one as prismctl does, such as in PRISM_TOKEN.

You can also set a flag in the environment (--listen is PRISM_LISTEN) or in the --config file.
"""


@click.command(
    name="prism-gateway",
    epilog=_EPILOG,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option(
    "--listen",
    default=f"127.0.0.1:{_PORT}",
    show_default=True,
    help="Address to listen on for HTTP.",
)
@click.option(
    "--api",
    default=None,
    metavar="A,B,C",
    help="API addresses of control nodes (default: as for prismctl, else 127.0.0.1:8008).",
)
@click.option(
    "--domain",
    default="localhost",
    show_default=True,
    help="Port 3000 of a sandbox is at 3000-SANDBOX.DOMAIN, and the E2B API at api.DOMAIN. Both "
    "need a wildcard DNS entry, and a proxy with TLS in front of the gateway.",
)
@click.option(
    "--secret-file",
    default="",
    metavar="FILE",
    help="File with at least 32 random characters, from which the access tokens of E2B sandboxes "
    "and the URLs of /run_code are derived. Several gateways need the same one (default: the "
    "gateway's own token).",
)
@click.option(
    "--connections-max",
    type=settings.IntegerRange(1, 100_000),
    default=10_000,
    show_default=True,
    help="Maximum number of connections. When it is reached, the gateway closes those that wait "
    "for a request. If all are in use, it refuses further requests.",
)
@click.option(
    "--port-idle-timeout",
    type=settings.IntegerRange(1, 7 * 24 * 3600),
    default=3600,
    show_default=True,
    metavar="SECONDS",
    help="Close a connection to a port of a sandbox after this time without data, also if the "
    "program has not answered a request yet.",
)
@click.option(
    "--e2b-image",
    default="host",
    show_default=True,
    help="Image of E2B's template `base`. It needs bash.",
)
@click.option(
    "--e2b-image-key",
    default="",
    metavar="KEY",
    help="If the metadata of a new E2B sandbox have this key, its value is the image of the "
    "sandbox. For clients such as slime.",
)
@click.option(
    "--e2b-history",
    default="",
    metavar="TIME",
    help="Record the steps of E2B sandboxes, and keep them for this time after a sandbox has "
    "ended, such as 7d; 0 records nothing (default: PRISM_HISTORY, else as the project says).",
)
@click.option(
    "--e2b-model",
    default="",
    metavar="URL",
    help="The model that agents in E2B sandboxes call. All these sandboxes can reach it. With a "
    "history, each request to it becomes a step.",
)
@settings.boolean_option(
    "--e2b-internet",
    False,
    "Give E2B sandboxes access to the internet, unless the client forbids it. The nodes need "
    "prism-agent --egress.",
)
@click.option(
    "--e2b-builds",
    type=settings.IntegerRange(2, 1000),
    default=8,
    show_default=True,
    help="How many E2B templates are built at the same time; others wait. The gateway starts a "
    "process for each, which can need 256 MiB of memory, but usually needs 60 MiB.",
)
@click.option(
    "--run-code-languages",
    default="",
    metavar="FILE",
    help="TOML file that changes or adds languages of SandboxFusion's /run_code.",
)
@click.option(
    "--run-code-wait",
    type=settings.IntegerRange(0, 24 * 3600),
    default=1800,
    show_default=True,
    metavar="SECONDS",
    help="How long a request to /run_code waits for a cluster that is full or fails.",
)
@settings.boolean_option(
    "--insecure", False, "Allow connections from other machines, although they are not encrypted."
)
@settings.boolean_option(
    "--wait-for-token",
    False,
    "If the gateway has no token, wait until a control node of this machine has stored one.",
)
@click.option(
    "--tls-ca",
    default="",
    metavar="FILE",
    help="PEM file with the authorities of the cluster (default: the one that its token names).",
)
@settings.trace_options
@settings.common_options
def command(log_level: str, log_format: log.Format, log_file: str | None, **flags: Any) -> int:
    """Run a Prism gateway: HTTP for programs that do not speak gRPC.

    It serves the API of E2B at /e2b, that of SandboxFusion at /run_code, and tools for language
    models (MCP) at /mcp, and forwards requests to ports of sandboxes. It has no data of its own:
    you can run several, and restart them at any time. /healthz, /readyz and /metrics are for your
    monitoring.
    """
    # Imported here, because the documentation of the flags needs no server.
    from prism_gateway.sandbox_fusion.languages import read_languages
    from prism_gateway.server import GatewaySettings, read_secret, serve

    settings.check_private_paths()
    log.configure(log_level, log_format, log_file)
    log.start()
    listen = parse_address(flags["listen"], "--listen", _PORT)
    if not listen.is_loopback:
        if not flags["insecure"]:
            raise StartupError(
                f"--listen: other machines can connect to {listen}, and the gateway does not use "
                "TLS: listen on 127.0.0.1 behind a proxy with TLS, or give --insecure if you trust "
                "the network"
            )
        logger.warning("--insecure: API keys and data pass %s without encryption", listen)
    domain = flags["domain"].lower()
    if not _DOMAIN.fullmatch(domain):
        raise InvalidArgumentError(f"--domain: {domain} is not a domain, such as example.org")
    history_s = _parse_history(flags["e2b_history"])
    parse_model_url(flags["e2b_model"], "--e2b-model")
    cluster = _find_cluster(flags["api"], wait=flags["wait_for_token"])
    if any(each.startswith(SOCKET_PREFIX) for each in cluster.addresses):
        raise InvalidArgumentError(
            "--api: use HOST:PORT; through a socket, each client would be an operator"
        )
    cluster = dataclasses.replace(cluster, tls_ca=flags["tls_ca"] or cluster.tls_ca)
    gateway = GatewaySettings(
        listen=listen,
        cluster=cluster,
        domain=domain,
        connections_max=flags["connections_max"],
        port_idle_timeout_s=flags["port_idle_timeout"],
        e2b_image=flags["e2b_image"],
        e2b_image_key=flags["e2b_image_key"],
        e2b_history_s=history_s,
        e2b_model=flags["e2b_model"],
        e2b_internet=flags["e2b_internet"],
        e2b_builds=flags["e2b_builds"],
        languages=read_languages(flags["run_code_languages"]),
        run_code_wait_s=flags["run_code_wait"],
        secret=read_secret(flags["secret_file"], cluster),
    )
    # The gateway's tokens and keys must not reach the processes that build templates.
    process.hide_memory()
    tracing.configure(flags["traces"], "prism-gateway")
    # Modules are never freed, so the garbage collector need not scan them.
    gc.freeze()
    return uvloop.run(serve(gateway))


def _parse_history(text: str) -> float | None:
    apply_environment(SandboxSpec())  # a wrong variable would fail each create
    if not text:
        return None
    if (seconds := to_seconds("--e2b-history", text)) > TTL_S_MAX:
        raise InvalidArgumentError(f"--e2b-history: must be {TTL_S_MAX // 86_400}d or less")
    return seconds


def _find_cluster(api: str | None, *, wait: bool) -> ClientConfig:
    # Each client works in the project of its token, not in that of whoever starts the gateway.
    find = partial(load_config, api, project="", region="")
    if wait and not find().token:
        logger.info("waiting for a token: set PRISM_TOKEN, or start prismd on this machine")
        while not find().token:
            time.sleep(0.2)
    return replace(find(), hides_addresses=True)


def main() -> NoReturn:
    """Run the command and exit with its status. All connections are closed then."""
    process.end(settings.run(command), wait_for_threads=False)


if __name__ == "__main__":
    main()
