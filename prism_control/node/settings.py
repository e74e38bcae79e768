"""The command-line settings of `prismd`, parsed and validated."""

import os
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from prism_contract.addresses import Address, parse_address
from prism_contract.errors import InvalidArgumentError, StartupError
from prism_contract.names import validate_name
from prism_contract.rpc import tls
from prism_contract.text_files import TextFileError, read_text
from prism_contract.tokens import split_token
from prism_control.api.login.config import LoginConfigFile
from prism_control.batching.request_queue import BatchingSettings
from prism_control.data.histories.archiver import ArchiveDelays
from prism_control.driver.compaction import TRAILING_ENTRIES, SnapshotPolicy
from prism_control.encoding.secret_keys import GeneratedKeys, Keyring, read_keys
from prism_daemon_base import settings
from prism_daemon_base.audit import AuditLog

#: The port for --raft and --join if an address has none.
RAFT_PORT: Final = 4200
#: The port for --api and --region-api if an address has none.
API_PORT: Final = 8008
#: The port for --metrics if the address has none.
METRICS_PORT: Final = 9420
#: Socket in the data directory. Whoever can open it has the role of an operator.
SOCKET_NAME: Final = "api.sock"
#: Any server at an address in --join can guess secrets without limit, so the secret must be long.
_SECRET_LENGTH_MIN: Final = 20
#: By default, there is an API worker for this many cores. Raft and an agent need cores too.
_CORES_PER_WORKER: Final = 4
#: More workers gave no higher rate, because the main process is busy all the time.
_DEFAULT_WORKERS_MAX: Final = 2


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The validated flags of `prismd`.

    Attributes:
        name: Name of the node; empty to use the saved name, or to generate one.
        data_dir: Directory for all persistent data.
        raft: Listen address for the other control nodes.
        api: Listen address for clients and agents.
        metrics: Listen address for metrics and health checks.
        advertise: Host at which others reach this node; empty to detect it.
        zone: The zone of this machine; empty if it is not known.
        bootstrap: Whether to start a new cluster with this node as its only member.
        bootstrap_expect: Number of members that form a new cluster together; 0 to form none.
        join: Raft addresses of the other members.
        api_workers: Number of processes that take the connections of the API port.
        batching: How requests are batched into log entries.
        snapshots: When to take snapshots.
        audit: Records the calls of the API; None means that they are not recorded.
        login: The identity provider with which people log in; None means that they need a token.
        providers: Directory with the programs that start and stop nodes.
        region_api: The addresses at which other regions reach this cluster; if empty, they use the
            addresses of its control nodes.
        copies: How many nodes keep each new snapshot and saved image.
        archive_delays: When histories are archived, and when their space is freed.
        cost_max: Maximum hourly cost of the nodes of all node groups; 0 means no limit.
        authority_key: Key of the authority in --tls-ca; None if there is none.
        insecure: Whether to work without TLS, and without tokens until there is one.
        join_token: Admits this node to a running cluster; empty means that it has none.
        join_secret: Admits the control nodes that have the same one; empty if there is none.
        operator_token: A token that gets the operator role; empty if there is none.
        agent_flags: Further flags for the agent beside this node; None means that it starts no
            agent.
        secrets_keys: The keys that encrypt secrets.
    """

    name: str
    data_dir: Path
    raft: Address
    api: Address
    metrics: Address
    advertise: str
    zone: str
    bootstrap: bool
    bootstrap_expect: int
    join: tuple[str, ...]
    api_workers: int
    batching: BatchingSettings
    snapshots: SnapshotPolicy
    audit: AuditLog | None
    login: LoginConfigFile | None
    secrets_keys: Keyring = field(repr=False)
    providers: Path
    copies: int
    archive_delays: ArchiveDelays
    cost_max: int
    region_api: tuple[str, ...]
    authority_key: Path | None
    insecure: bool
    join_token: str = field(repr=False)
    join_secret: str = field(repr=False)
    operator_token: str = field(repr=False)
    agent_flags: tuple[str, ...] | None

    @property
    def makes_authority(self) -> bool:
        """Whether this node needs TLS, and has no certificate from its flags."""
        is_local = self.raft.is_loopback and self.api.is_loopback
        has_join_credential = bool(self.join_token or self.join_secret)
        return not (self.insecure or tls.is_enabled()) and (has_join_credential or not is_local)


def make_settings(flags: Mapping[str, Any], audit: AuditLog | None) -> NodeSettings:
    """Validate the flags of `prismd`, and return the settings. TLS must be configured already.

    Raises:
        InvalidArgumentError: A flag is invalid, or cannot be combined with another one.
        StartupError: A file cannot be read.
    """
    if flags["name"]:
        validate_name(flags["name"], "--name")
    join = _addresses(flags["join"], "--join", RAFT_PORT)
    expect = flags["bootstrap_expect"]
    _check_bootstrap(flags["bootstrap"], expect, join)
    _check_security(flags)
    entries = flags["snapshot_entries"]
    return NodeSettings(
        name=flags["name"],
        data_dir=Path(flags["data_dir"]),
        raft=parse_address(flags["raft"], "--raft", RAFT_PORT),
        api=parse_address(flags["api"], "--api", API_PORT),
        metrics=parse_address(flags["metrics"], "--metrics", METRICS_PORT),
        advertise=_advertised_host(flags["advertise"]) if flags["advertise"] else "",
        zone=settings.check_zone(flags["zone"]),
        bootstrap=flags["bootstrap"] or expect == 1,
        bootstrap_expect=expect or 0,
        join=join,
        api_workers=_api_workers(flags["api_workers"]),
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
        secrets_keys=Keyring(
            read_keys(Path(flags["secrets_key"])) if flags["secrets_key"] else (),
            GeneratedKeys(Path(flags["data_dir"])),
        ),
        providers=Path(flags["providers"]),
        copies=flags["copies"],
        archive_delays=ArchiveDelays(flags["archive_delay"], flags["cleanup_delay"]),
        cost_max=flags["cost_max"],
        region_api=_addresses(flags["region_api"], "--region-api", API_PORT),
        authority_key=Path(flags["tls_ca_key"]) if flags["tls_ca_key"] else None,
        insecure=flags["insecure"],
        join_token=settings.check_join_token(flags["join_token"]),
        join_secret=flags["join_secret"],
        operator_token=_read_operator_token(flags["operator_token_file"]),
        agent_flags=_agent_flags(flags),
    )


def _api_workers(wanted: int | None) -> int:
    if wanted is not None:
        return wanted
    return min(len(os.sched_getaffinity(0)) // _CORES_PER_WORKER, _DEFAULT_WORKERS_MAX)


def _check_security(flags: Mapping[str, Any]) -> None:
    names = ("join_token", "join_secret", "operator_token_file")
    given = [f"--{name.replace('_', '-')}" for name in names if flags[name]]
    if flags["insecure"] and (given or tls.is_enabled()):
        other = given[0] if given else "--tls-cert"
        raise InvalidArgumentError(f"--insecure: cannot be used with {other}", field="--insecure")
    if flags["tls_ca_key"] and not tls.is_enabled():
        raise InvalidArgumentError("--tls-ca-key: needs --tls-ca, --tls-cert and --tls-key")
    if flags["join_token"] and not flags["join"]:
        raise InvalidArgumentError("--join-token: needs --join", field="--join")
    if 0 < len(flags["join_secret"]) < _SECRET_LENGTH_MIN:
        raise InvalidArgumentError(
            f"--join-secret: use at least {_SECRET_LENGTH_MIN} random characters, such as the "
            "output of `openssl rand -hex 16`",
            field="--join-secret",
        )


def _read_operator_token(path: str) -> str:
    if not path:
        return ""
    try:
        token = read_text(path).strip()
    except (OSError, TextFileError) as error:
        raise StartupError(f"--operator-token-file: {error}") from None
    if len(token) < _SECRET_LENGTH_MIN or not token.isascii() or not token.isprintable():
        raise StartupError(
            f"--operator-token-file: {path} must have one line with at least {_SECRET_LENGTH_MIN} "
            "random characters of ASCII"
        )
    if len(split_token(token)[0]) < _SECRET_LENGTH_MIN:
        raise StartupError(
            f"--operator-token-file: {path} ends with `_` and 32 hex digits, which count as a "
            "public fingerprint and not as part of the secret: leave out the `_`"
        )
    return token


def _agent_flags(flags: Mapping[str, Any]) -> tuple[str, ...] | None:
    if not flags["agent"]:
        return None
    try:
        agent_flags = shlex.split(flags["agent_flags"])
    except ValueError as error:
        raise InvalidArgumentError(f"--agent-flags: {error}", field="--agent-flags") from None
    has_certificate = any(each.startswith(("--tls-cert", "--config")) for each in agent_flags)
    if tls.is_enabled() and not flags["tls_ca_key"] and not has_certificate:
        raise InvalidArgumentError(
            "--agent: the local prism-agent needs a certificate: add --tls-ca-key, or its own "
            "--tls-… flags in --agent-flags; or use --agent=false",
            field="--agent",
        )
    return tuple(agent_flags)


def _advertised_host(text: str) -> str:
    parsed = parse_address(text, "--advertise", 0)
    if parsed.port or parsed.is_wildcard:
        raise InvalidArgumentError(
            "--advertise: use a host name or IP address of this node, without a port",
            field="--advertise",
        )
    return parsed.host


def _addresses(text: str, flag: str, port: int) -> tuple[str, ...]:
    """Parse a comma-separated list of addresses, and remove duplicates."""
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
            f"addresses of all {expect} control nodes (this node's own is optional)",
            field="--join",
        )
