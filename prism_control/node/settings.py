"""The command-line settings of `prismd`, parsed and validated."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from prism_common.addresses import Address, parse_address
from prism_common.errors import InvalidArgumentError
from prism_common.names import validate_name
from prism_common.rpc import tls
from prism_control.api.login.config import LoginConfigFile
from prism_control.batching.request_queue import BatchingSettings
from prism_control.driver.compaction import TRAILING_ENTRIES, SnapshotPolicy
from prism_control.encoding.secret_cipher import read_keys
from prism_control.scaling.authority import NodeAuthority
from prism_daemon.audit import AuditLog
from prism_daemon.listening import require_loopback

RAFT_PORT: Final = 4200
API_PORT: Final = 8008
METRICS_PORT: Final = 9420


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The validated flags of `prismd`.

    Attributes:
        name: Name of the node; empty to use the saved name, or to generate one.
        data_dir: Directory for all persistent data.
        raft: Listen address for the other control nodes.
        api: Listen address for clients and agents.
        metrics: Listen address for metrics and health checks.
        advertise: Host at which others reach this node; empty to use the hosts of `raft` and `api`.
        bootstrap: Whether to start a new cluster with this node as its only member.
        bootstrap_expect: Number of members that form a new cluster together; 0 to form none.
        join: Raft addresses of the other members.
        strict_join: Whether to exit if there is no cluster after a minute.
        batching: How requests are batched into log entries.
        snapshots: When to take snapshots.
        audit: Records the calls of the API; None: they are not recorded.
        login: The identity provider with which people log in; None: they need a token.
        providers: Directory with the programs that start and stop nodes.
        region_api: Where other regions reach this cluster; none: at its control nodes.
        cost_max: Most that the nodes of all node groups may cost in an hour; 0: no limit.
        node_authority: Signs certificates for agents; None: this control node cannot.
        secrets_keys: The keys that encrypt secrets; none: secrets are not encrypted.
    """

    name: str
    data_dir: Path
    raft: Address
    api: Address
    metrics: Address
    advertise: str
    bootstrap: bool
    bootstrap_expect: int
    join: tuple[str, ...]
    strict_join: bool
    batching: BatchingSettings
    snapshots: SnapshotPolicy
    audit: AuditLog | None
    login: LoginConfigFile | None
    secrets_keys: tuple[bytes, ...] = field(repr=False)
    providers: Path
    cost_max: int
    region_api: tuple[str, ...]
    node_authority: NodeAuthority | None


def make_settings(flags: Mapping[str, Any], audit: AuditLog | None) -> NodeSettings:
    """Validate the flags of `prismd`, and return the settings. TLS must be configured already.

    Raises:
        InvalidArgumentError: A flag is invalid, or cannot be combined with another one.
        StartupError: Other machines can reach a listen address, without TLS or --insecure.
    """
    if flags["name"]:
        validate_name(flags["name"], "--name")
    join, expect = _addresses(flags["join"], "--join", RAFT_PORT), flags["bootstrap_expect"]
    _check_bootstrap(flags["bootstrap"], expect, join)
    entries = flags["snapshot_entries"]
    return NodeSettings(
        name=flags["name"],
        data_dir=Path(flags["data_dir"]),
        raft=_listen_address(flags, "raft", RAFT_PORT),
        api=_listen_address(flags, "api", API_PORT),
        metrics=_listen_address(flags, "metrics", METRICS_PORT),
        advertise=_advertised_host(flags["advertise"]) if flags["advertise"] else "",
        bootstrap=flags["bootstrap"] or expect == 1,
        bootstrap_expect=expect or 0,
        join=join,
        strict_join=flags["strict_join"],
        batching=BatchingSettings(
            enabled=flags["batching_enabled"],
            create_queue_size=flags["create_queue_size"],
            delete_queue_size=flags["delete_queue_size"],
            threshold=flags["batch_threshold"],
            interval_ms=flags["batch_interval_ms"],
        ),
        snapshots=SnapshotPolicy(entries, trailing_entries=min(entries // 5, TRAILING_ENTRIES)),
        audit=audit,
        login=LoginConfigFile(Path(flags["login_config"])) if flags["login_config"] else None,
        secrets_keys=read_keys(Path(flags["secrets_key"])) if flags["secrets_key"] else (),
        providers=Path(flags["providers"]),
        cost_max=flags["cost_max"],
        region_api=_addresses(flags["region_api"], "--region-api", API_PORT),
        node_authority=NodeAuthority(Path(flags["tls_ca_key"])) if flags["tls_ca_key"] else None,
    )


def _listen_address(flags: Mapping[str, Any], name: str, port: int) -> Address:
    flag = f"--{name}"
    address = parse_address(flags[name], flag, port)
    require_loopback(address, flag, flags["insecure"] or tls.is_enabled())
    if address.is_wildcard and not flags["advertise"] and name != "metrics":
        raise InvalidArgumentError(
            f"--advertise: required, because other nodes cannot connect to {flag}={address}",
            field="--advertise",
        )
    return address


def _advertised_host(text: str) -> str:
    parsed = parse_address(text, "--advertise", 0)
    if parsed.port or parsed.is_wildcard:
        raise InvalidArgumentError(
            "--advertise: use a host name or IP address of this node, without a port",
            field="--advertise",
        )
    return parsed.host


def _addresses(text: str, flag: str, port: int) -> tuple[str, ...]:
    """Return the addresses in a list with commas, each one once."""
    parts = filter(None, map(str.strip, text.split(",")))
    return tuple(dict.fromkeys(str(parse_address(part, flag, port)) for part in parts))


def _check_bootstrap(bootstrap: bool, expect: int | None, join: tuple[str, ...]) -> None:
    if bootstrap and (join or expect is not None):
        other = "--join" if join else "--bootstrap-expect"
        raise InvalidArgumentError(
            f"--bootstrap: starts a single node and cannot be used with {other}; to form a "
            "cluster, use --bootstrap-expect=N --join=A,B,C",
            field="--bootstrap",
        )
    if expect is not None and expect > 1 and len(join) not in (expect, expect - 1):
        raise InvalidArgumentError(
            f"--join: has {len(join)} addresses, but --bootstrap-expect={expect} needs the Raft "
            f"addresses of all {expect} members (this node's own is optional)",
            field="--join",
        )
