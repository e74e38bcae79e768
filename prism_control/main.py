"""The command `prismd`: flags, warnings, and the subcommands `restore` and `recover`."""

import logging
import shlex
from pathlib import Path
from typing import Any, Final

import click
import uvloop

from prism_contract.addresses import parse_address
from prism_contract.errors import StartupError
from prism_contract.names import validate_name
from prism_contract.rpc.tls import PeerRole
from prism_control.driver.compaction import SNAPSHOT_ENTRIES
from prism_control.node import restore as restoring
from prism_control.node.server import ControlNode
from prism_control.node.settings import (
    API_PORT,
    RAFT_PORT,
    NodeSettings,
    make_settings,
)
from prism_control.raft.membership.configuration import VOTERS_MAX
from prism_daemon_base import listening, log, memory, process, settings, tracing

logger = logging.getLogger(__name__)

#: Thresholds of Python's garbage collector. A call creates hundreds of objects that live until it
#: ends. So with the default of 700, the collector scans all running calls again and again and frees
#: nothing. But a scan stops the process, so the threshold must not be too high either. It was
#: chosen by the length of these pauses.
_GC_THRESHOLDS: Final = (10_000, 5, 1000)

_EPILOG: Final = """\b
Examples:
  prismd --bootstrap --name=dev-node
  prismd --bootstrap-expect=3 --join=node1:4200,node2:4200,node3:4200 --name=node1

The cluster uses TLS and tokens from the start. On the machine of each control node, prismctl has
the token of an operator. To add a machine later, run `prismctl invite` there.

You can also set a flag in the environment (--data-dir is PRISM_DATA_DIR) or in the --config file.
"""


@click.group(
    name="prismd",
    epilog=_EPILOG,
    invoke_without_command=True,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option(
    "--name",
    default="",
    help="Name of this control node (default: the one in --data-dir, or a generated one).",
)
@click.option(
    "--data-dir",
    default="./prism-data",
    show_default=True,
    help="Directory for the Raft log and snapshots.",
)
@click.option(
    "--raft",
    default="[::]:4200",
    show_default=True,
    help="Address to listen on for other control nodes. [::] means all addresses of IPv4 and IPv6.",
)
@click.option(
    "--api",
    default="[::]:8008",
    show_default=True,
    help="Address to listen on for API clients and nodes. If this and --raft are on loopback, "
    "there is no TLS.",
)
@click.option(
    "--metrics",
    default="127.0.0.1:9420",
    show_default=True,
    help="Address to listen on for /metrics, /healthz and /readyz. They need no token.",
)
@click.option(
    "--advertise",
    default="",
    help="Host name or IP address at which other machines reach this control node "
    "(default: the hosts of --raft and --api, or its own entry in --join, or its IP address).",
)
@settings.zone_option
@click.option("--bootstrap", is_flag=True, help="Create a cluster with only this control node.")
@click.option(
    "--bootstrap-expect",
    type=settings.IntegerRange(1, VOTERS_MAX),
    default=None,
    metavar="N",
    help="Create a cluster of the N control nodes in --join. Start them in any order.",
)
@click.option(
    "--join",
    default="",
    metavar="A,B,C",
    help="Raft addresses of the control nodes to form a cluster with, or of a cluster to join.",
)
@click.option(
    "--join-token",
    default="",
    metavar="TOKEN",
    help="Admits this control node to a running cluster. "
    "`prismctl invite control-node` prints it. Prefer the variable PRISM_JOIN_TOKEN: other users "
    "can see flags.",
)
@click.option(
    "--join-secret",
    default="",
    metavar="TEXT",
    help="A long secret that all control nodes have. New control nodes then authenticate each "
    "other with it, instead of by address. Prefer the variable PRISM_JOIN_SECRET.",
)
@click.option(
    "--operator-token-file",
    default="",
    metavar="FILE",
    help="File with a long secret that becomes an operator's token, for automated installations. "
    "The same for all control nodes.",
)
@settings.boolean_option("--agent", True, "Start prism-agent, so that this machine runs sandboxes.")
@click.option(
    "--agent-flags",
    default="",
    metavar="FLAGS",
    help="Flags for the `prism-agent` that --agent starts, such as '--egress --memory=8Gi'.",
)
@settings.boolean_option(
    "--insecure",
    False,
    "Use no TLS, and ask for no token until one is created: everybody who can connect can run "
    "code.",
)
@settings.tls_options
@click.option(
    "--api-workers",
    type=settings.IntegerRange(0, 64),
    default=None,
    metavar="N",
    help="Processes that take the connections of --api, so that more cores serve more creates "
    "(default: one for each 4 cores, at most 2).",
)
@settings.boolean_option(
    "--batching-enabled", True, "Under load, write several requests in one Raft log entry."
)
@click.option(
    "--create-queue-size",
    type=settings.IntegerRange(1, 1_000_000),
    default=12_000,
    show_default=True,
    help="Maximum number of waiting create requests. Further ones fail with QUEUE_FULL and the "
    "time after which to retry.",
)
@click.option(
    "--delete-queue-size",
    type=settings.IntegerRange(1, 1_000_000),
    default=22_000,
    show_default=True,
    help="The same limit for delete requests.",
)
@click.option(
    "--batch-threshold",
    type=settings.IntegerRange(0, 1_000_000),
    default=50,
    show_default=True,
    help="Batch requests when more than this many are waiting.",
)
@click.option(
    "--batch-interval-ms",
    type=settings.IntegerRange(0, 60_000),
    default=250,
    show_default=True,
    help="Also batch requests that arrive within this time of each other. 0: never.",
)
@click.option(
    "--login-config",
    default="",
    metavar="FILE",
    help="Experimental. TOML file that configures the identity provider (OpenID Connect) for "
    "logins, and the mapping of users to roles.",
)
@click.option(
    "--secrets-key",
    default="",
    metavar="FILE",
    help="File with the key that encrypts secrets and passwords for registries in --data-dir: 32 "
    "bytes in Base64. The same for all control nodes. Without it, the cluster makes a key, and "
    "keeps it in tls/secrets.key of each --data-dir.",
)
@click.option(
    "--providers",
    default="/etc/prism/providers",
    show_default=True,
    metavar="DIR",
    help="Directory with the programs that start and stop the nodes of node groups.",
)
@click.option(
    "--region-api",
    default="",
    metavar="HOST:PORT[,…]",
    help="Where other regions reach the API of this cluster, if not at the addresses of its "
    "control nodes.",
)
@click.option(
    "--copies",
    type=settings.IntegerRange(min=1, max=9),
    default=2,
    metavar="N",
    help="How many nodes keep each new snapshot, and each image that is built, committed, "
    "imported or shared.",
)
@click.option(
    "--archive-delay",
    type=settings.IntegerRange(min=0),
    default=1800,
    show_default=True,
    metavar="SECONDS",
    help="The longest time for which a finished history stays in the memory of control nodes. It "
    "stays longer if its steps are unreachable or have no replica.",
)
@click.option(
    "--cleanup-delay",
    type=settings.IntegerRange(min=1),
    default=3600,
    show_default=True,
    metavar="SECONDS",
    help="Time until a log is copied without its removed histories, and then until the old log is "
    "deleted, unless a backup needs it.",
)
@click.option(
    "--cost-max",
    type=settings.IntegerRange(min=0),
    default=0,
    metavar="N",
    help="Maximum hourly cost of the nodes of all node groups, in the unit of their "
    "--price. 0: no limit.",
)
@click.option(
    "--tls-ca-key",
    default="",
    metavar="FILE",
    help="Key of the authority in --tls-ca. With it, this control node signs and renews the "
    "certificates of nodes.",
)
@settings.audit_options
@settings.trace_options
@click.option(
    "--snapshot-entries",
    type=settings.IntegerRange(1, 1_000_000),
    default=SNAPSHOT_ENTRIES,
    hidden=True,
)
@settings.common_options
def command(
    log_level: str,
    log_format: log.Format,
    log_file: str | None,
    **flags: Any,
) -> int:
    """Run a Prism control node.

    The control nodes replicate the cluster's state with Raft (port 4200). Each serves the API for
    clients and nodes (port 8008) and Prometheus metrics (port 9420). SIGTERM stops this
    process and its prism-agent; running sandboxes are not affected.
    """
    if click.get_current_context().invoked_subcommand is not None:
        log.configure(log_level, log_format, log_file)
        log.start()
        return 0
    settings.check_private_paths()
    settings.hide_join_secrets()
    settings.configure_tls(flags, PeerRole.CONTROL)
    # The agent logs in the same way.
    logs = [f"--log-level={log_level}", f"--log-format={log_format}"]
    logs += [f"--log-file={log_file}.agent"] if log_file else []
    flags["agent_flags"] = f"{shlex.join(logs)} {flags['agent_flags']}"
    node_settings = make_settings(flags, settings.open_audit_log(flags))
    log.configure(log_level, log_format, log_file)
    tracing.configure(flags["traces"], "prismd")
    _warn(node_settings)
    listening.warn_if_expiring()
    process.raise_priority()
    log.start()
    memory.configure(_GC_THRESHOLDS)
    return uvloop.run(ControlNode(node_settings).run())


@command.command(
    epilog="""\b
Example:
  prismctl backup prism.backup
  prismd restore --from=prism.backup --name=node1 --data-dir=./new-data
  prismd --name=node1 --data-dir=./new-data
"""
)
@click.option(
    "--from",
    "backup",
    required=True,
    metavar="FILE",
    help="Backup file, written by `prismctl backup`.",
)
@click.option("--name", required=True, help="Name of the new control node.")
@click.option(
    "--data-dir", required=True, help="Data directory to create for the new control node."
)
@click.option(
    "--raft",
    default="127.0.0.1:4200",
    show_default=True,
    help="Address at which other control nodes reach it.",
)
@click.option(
    "--api",
    default="127.0.0.1:8008",
    show_default=True,
    help="Address at which API clients and nodes reach it.",
)
def restore(backup: str, name: str, data_dir: str, raft: str, api: str) -> int:
    """Create the first control node of a new cluster from a backup.

    Start this control node first; then others can join it. To move a node of the old cluster
    to the new one, start its prism-agent with a new --data-dir.
    """
    settings.check_private_paths()
    restored = restoring.restore(
        Path(backup),
        Path(data_dir),
        validate_name(name, "--name"),
        str(parse_address(raft, "--raft", RAFT_PORT)),
        str(parse_address(api, "--api", API_PORT)),
    )
    click.echo(
        f"Created cluster {restored.cluster_id} with {restored.sandboxes} sandboxes and "
        f"{restored.nodes} nodes from the backup. Start it with: "
        f"prismd --name={name} --data-dir={data_dir}"
    )
    if restored.saved:
        click.echo(
            f"The backup lists {restored.saved} snapshots and saved images, but does not have "
            "their data: `prismctl snapshot ls` and `prismctl image ls` show which ones lack a "
            "copy."
        )
    return 0


@command.command(
    epilog="""\b
Example:
  prismd recover --name=node1 --data-dir=./prism-data --yes
"""
)
@click.option("--name", required=True, help="Name of the control node that remains.")
@click.option("--data-dir", required=True, help="Its data directory. Stop its prismd first.")
@click.option("--yes", is_flag=True, help="Change the data. Without it, nothing is changed.")
def recover(name: str, data_dir: str, yes: bool) -> int:
    """Make one control node the only one, after a majority is PERMANENTLY lost.

    Writes that only the lost control nodes had stored are gone. If one of them ever starts again,
    there are two clusters: delete its data directory, and let it join as a new one.
    """
    if not yes:
        raise StartupError(
            f"recover: would make {name} the only control node of its cluster. Do this only if a "
            "majority is permanently lost and no other survivor has a newer log; then add --yes"
        )
    result = restoring.recover(Path(data_dir), name)
    others = [m.name for m in result.before.members if m not in result.after.members]
    click.echo(
        f"{name} is now the only control node (removed: {', '.join(others) or 'none'}). Its log "
        f"ends at term {result.last[0]}, index {result.last[1]}; {result.uncommitted_entries} "
        "entries were not known to be committed"
    )
    return 0


def _warn(node_settings: NodeSettings) -> None:
    if node_settings.insecure:
        logger.warning(
            "--insecure: nothing is encrypted, and anyone who can reach %s or %s controls this "
            "cluster and can run code in it",
            node_settings.raft,
            node_settings.api,
        )
    others = [each for each in node_settings.join if not parse_address(each, "--join").is_loopback]
    if others and node_settings.raft.is_loopback and not node_settings.advertise:
        logger.warning(
            "--raft: %s can be reached only from this machine, but --join names %s; if that is "
            "another machine, leave out --raft and --api",
            node_settings.raft,
            others[0],
        )
    expect = node_settings.bootstrap_expect
    if expect and expect % 2 == 0:
        logger.warning(
            "--bootstrap-expect=%d: a cluster of %d tolerates no more failures than one of %d",
            expect,
            expect,
            expect - 1,
        )


def main() -> None:
    """Run the command and exit with its status."""
    process.end(settings.run(command))


if __name__ == "__main__":
    main()
