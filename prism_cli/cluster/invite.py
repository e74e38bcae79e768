"""The commands of `prismctl invite`. Each prints the one command that adds a machine."""

import shlex
import sys
from typing import Annotated

from prism.cluster.v1 import cluster_pb2

from prism_cli.access.tokens import Name, RoleOption, Ttl
from prism_cli.calls import run_once
from prism_cli.command import command
from prism_cli.option_kinds import time_option
from prism_cli.settings import Format, Settings
from prism_cli.terminal.errors import CliError
from prism_cli.terminal.output import format_time, write_change, write_unless_table
from prism_client.aio.operations.access import create_token, get_caller
from prism_client.aio.operations.cluster import (
    create_join_token,
    list_control_nodes,
    revoke_join_tokens,
)
from prism_client.sync.client import Client
from prism_contract.addresses import is_local

_JoinTtl = Annotated[
    float | None,
    time_option("--ttl", "How long machines can join with this command.  [default: 1h]"),
]


@command("control-node", examples=["prismctl invite control-node"])
def control_node(settings: Settings, ttl: _JoinTtl = None) -> None:
    """Print the command that adds a control node. Run it on each new machine.

    Use 3, 5 or 7 control nodes. Each one gets the key of the cluster's certificate authority, so
    whoever has this command can take over the cluster.
    """
    _invite(settings, ttl, for_control_nodes=True)


@command("agent", examples=["prismctl invite agent", "prismctl invite agent --ttl 7d"])
def agent(settings: Settings, ttl: _JoinTtl = None) -> None:
    """Print the command that adds a node for sandboxes. Run it on each new machine, as root.

    prism-agent gets a certificate of its own, and renews it. It needs the token only at its first
    start.
    """
    _invite(settings, ttl, for_control_nodes=False)


@command(
    "laptop",
    examples=["prismctl invite laptop ada", "prismctl invite laptop me --role operator --ttl 90d"],
)
def laptop(settings: Settings, name: Name, role: RoleOption = "user", ttl: Ttl = None) -> None:
    """Create a token, and print the command that lets prismctl and the SDK on a machine use it."""
    with Client(settings.client_config()) as client:
        nodes = _control_nodes(client)
        me = client.run(get_caller)
        api = ",".join(node.api_address for node in nodes)
        if not me.tokens_required:
            raise CliError(f"this cluster needs no tokens; on the laptop: export PRISM_API={api}")
        created = client.run(create_token, name, role, ttl)
    line = f"echo {created.secret} | prismctl login --api={shlex.quote(api)} --default"
    # Another project can have a token with the same name.
    project = f" --project {created.token.project}" if created.token.project else ""
    _write(settings, line, created.secret, f"To revoke it: prismctl token revoke {name}{project}")


@command("revoke", examples=["prismctl invite revoke"])
def revoke(settings: Settings) -> None:
    """Revoke all invitations for control nodes and nodes. Machines that have joined stay."""
    run_once(settings, revoke_join_tokens)
    write_unless_table(settings.format, {}, "")


def _invite(settings: Settings, ttl: float | None, *, for_control_nodes: bool) -> None:
    with Client(settings.client_config()) as client:
        nodes = _control_nodes(client)
        invitation = client.run(create_join_token, ttl, for_control_nodes=for_control_nodes)
    if for_control_nodes:
        words = ["prismd", f"--join={','.join(node.raft_address for node in nodes)}"]
    else:
        words = ["prism-agent", f"--control={','.join(node.api_address for node in nodes)}"]
    if invitation.secret:
        end = format_time(invitation.expire_time)
        advice = f"Keep it secret. It works until {end}. To name the machine, add --name=NAME."
        # Every user of a machine can read the arguments of a process, but not its environment.
        line = f"PRISM_JOIN_TOKEN={invitation.secret} {shlex.join(words)}"
        _write(settings, line, invitation.secret, advice)
    else:
        _write(settings, shlex.join([*words, "--insecure"]), "", "This cluster does not use TLS.")


def _control_nodes(client: Client) -> list[cluster_pb2.ControlNode]:
    """Return the control nodes. Raise CliError if they listen only on loopback."""
    nodes = client.run(list_control_nodes)
    if all(is_local(node.api_address) for node in nodes):
        raise CliError(
            "other machines cannot reach this cluster, because its addresses are on loopback: "
            "start prismd without --raft and --api, or with --advertise=HOST"
        )
    return sorted(nodes, key=lambda node: node.name)


def _write(settings: Settings, line: str, token: str, advice: str) -> None:
    write_change(settings.format, {"command": line, "token": token}, line)
    if settings.format is Format.TABLE:
        sys.stderr.write(f"Run this command on the other machine. {advice}\n")
