"""The settings of an agent, and the parsers with which `main.py` reads them from flags."""

from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Literal

from prism_agent.data.images.settings import ImageSettings
from prism_agent.data.object_store.bucket import Location
from prism_agent.linux.capacity import CapacityFlags
from prism_agent.runtime.base import VmSettings
from prism_contract import limits, quantities
from prism_contract.addresses import Address, parse_address
from prism_contract.egress import Network
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten, validate_labels
from prism_contract.rpc.tls import CertificateFiles
from prism_daemon_base.audit import AuditLog

#: The default port of the agent's API.
PORT: Final = 7117


@dataclass(frozen=True, slots=True)
class Settings:
    """The agent's settings, from its flags."""

    #: The node's name. If it is empty, the name in the data directory is used, or one is generated.
    name: str
    data_dir: Path
    #: The API address. None means all addresses if other machines may connect, otherwise loopback.
    listen: Address | None
    metrics: Address
    advertise: str
    control: list[str]
    runtime: str
    labels: dict[str, str]
    insecure: bool
    starts_max: int
    on_exit: Literal["keep", "delete"]
    capacity: CapacityFlags = field(default_factory=CapacityFlags)
    #: Whether sandboxes can have a network.
    egress: bool = False
    #: The private networks in which sandboxes may have their models.
    private_models: tuple[Network, ...] = ()
    #: Whether to make swap space for the memory of idle sandboxes.
    zram: bool = False
    #: DNS servers that resolve names for sandboxes; empty means those in /etc/resolv.conf.
    dns_servers: list[tuple[str, int]] = field(default_factory=list)
    images: ImageSettings = field(default_factory=ImageSettings)
    #: Disk space for the content store; None means two thirds of the disk.
    store_disk_bytes: int | None = None
    vm: VmSettings = field(default_factory=VmSettings)
    #: The object store for replicas of snapshots and saved images; None if there is none.
    object_store: Location | None = None
    #: Directory with the volumes that all nodes can use; None if there is none.
    network_volumes: Path | None = None
    #: Directories with CDI files, which describe devices such as GPUs.
    cdi_spec_dirs: tuple[Path, ...] = ()
    #: Port for direct connections to ports of sandboxes; 0 means any free port.
    direct_port: int = 0
    #: The files with the certificate of this agent; None means that the cluster issues it, if it
    #: uses TLS.
    tls_files: CertificateFiles | None = None
    #: With this token the agent gets its first certificate; empty if there is none.
    join_token: str = field(default="", repr=False)
    #: File with such a token. It is empty if the cluster does not use TLS.
    join_token_file: Path | None = None
    #: The API address of the control node that has started this agent; empty if none has.
    started_by: str = ""
    #: Records the calls of this agent; None means that they are not recorded.
    audit: AuditLog | None = None


#: The port of a DNS server whose address has none (RFC 1035, 4.2).
_DNS_PORT: Final = 53


def parse_size(text: str, flag: str, minimum: int, maximum: int = limits.AMOUNT_MAX) -> int:
    """Return the number of bytes that a text such as 512Mi, 1.5Gi or 1048576 stands for.

    Raises:
        InvalidArgumentError: The text is not a size, or the size is out of range.
    """
    try:
        size = quantities.parse_bytes(text)
    except InvalidArgumentError:
        size = 0
    if size < minimum or size > maximum:
        raise InvalidArgumentError(
            f"{flag}: {shorten(text)} is not a valid size: "
            f"use {minimum // limits.MIB}Mi to {maximum // limits.GIB}Gi",
            field=flag,
        )
    return size


def parse_cpu(text: str, flag: str) -> int:
    """Return the millicores that a text such as 4, 2.5 or 500m stands for.

    Raises:
        InvalidArgumentError: The text is not a number of cores, or the number is out of range.
    """
    try:
        return quantities.parse_cpu(text)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"{flag}: {error.message}", field=flag) from None


def parse_labels(texts: tuple[str, ...], flag: str) -> dict[str, str]:
    """Return the labels in texts such as `a=b` or `a=b,c=d`.

    Raises:
        InvalidArgumentError: A label is not KEY=VALUE, or has invalid characters.
    """
    labels: dict[str, str] = {}
    for pair in (part for text in texts for part in text.split(",") if part):
        key, equals, value = pair.partition("=")
        if not equals:
            raise InvalidArgumentError(f"{flag}: {shorten(pair)} is not KEY=VALUE", field=flag)
        labels[key] = value
    return validate_labels(labels, flag)


def parse_dns_servers(texts: tuple[str, ...], flag: str) -> list[tuple[str, int]]:
    """Return the IP addresses and ports of DNS servers; the default port is 53.

    Raises:
        InvalidArgumentError: An address is not an IP address.
    """
    servers = []
    for text in split_list(texts):
        address = parse_address(text, flag, _DNS_PORT)
        try:
            ip_address(address.host)
        except ValueError:
            raise InvalidArgumentError(
                f"{flag}: {shorten(text)} is not an IP address: use one such as 192.0.2.53 or "
                "192.0.2.53:5353",
                field=flag,
            ) from None
        servers.append((address.host, address.port))
    return servers


def check_range(value: int, flag: str, low: int, high: int) -> int:
    """Return a value if it is in a range.

    Raises:
        InvalidArgumentError: The value is out of range.
    """
    if not low <= value <= high:
        raise InvalidArgumentError(
            f"{flag}: {value} is out of range: use {low} to {high}", field=flag
        )
    return value


def split_list(texts: tuple[str, ...]) -> list[str]:
    """Return the entries of a repeatable flag, each of which may be a comma-separated list."""
    return [part.strip() for text in texts for part in text.split(",") if part.strip()]
