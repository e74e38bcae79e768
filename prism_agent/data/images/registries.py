"""The registry settings of a node: which registries it may use, and how to reach them.

They are read from the TOML file of `prism-agent --registries`:

    allow = ["docker.io/library", "registry.example.com:5000"]
    networks = ["10.1.0.0/16"]

    [registry."docker.io"]
    mirrors = ["mirror.example.com/hub"]

    [registry."registry.example.com:5000"]
    ca = "/etc/prism/registry-ca.pem"

    [registry."mirror.example.com"]
    insecure = true
"""

import ssl
import tomllib
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import msgspec

from prism_agent.data.images.errors import (
    ImageDeniedError,
    ImageNotFoundError,
    address_denied_error,
)
from prism_contract.egress import PORT_MAX, parse_cidr
from prism_contract.errors import InvalidArgumentError, StartupError
from prism_contract.image_names import ImageName
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.text_files import TextFileError, read_text

_FLAG: Final = "--registries"
#: The port of a registry whose address has none.
_HTTPS_PORT: Final = 443
#: Where the images of Docker Hub really are.
_DOCKER_HUB: Final = {"docker.io": "registry-1.docker.io"}


class RegistrySettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How to reach one registry.

    Attributes:
        mirrors: Addresses to try first, such as mirror.example.com/hub. If none of them has an
            image, the registry itself is asked.
        ca: File with the certificates of CAs to trust, in addition to the system's.
        insecure: Whether to accept any certificate, and plain HTTP.
    """

    mirrors: tuple[str, ...] = ()
    ca: str = ""
    insecure: bool = False


class Registries(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings of a `--registries` file.

    Attributes:
        allow: Registries, or repository prefixes, from which sandboxes may use images; None means
            all.
        networks: Private networks in which any registry may be.
        registry: Settings by the registry's HOST or HOST:PORT. These registries, and their mirrors,
            may have any address.
    """

    allow: tuple[str, ...] | None = None
    networks: tuple[str, ...] = ()
    registry: dict[str, RegistrySettings] = msgspec.field(default_factory=dict)

    def named(self) -> dict[str, RegistrySettings]:
        """Return the settings of all registries in the file, also of mirrors, ordered by name."""
        mirrors = (mirror for each in self.registry.values() for mirror in each.mirrors)
        names = {*self.registry, *(mirror.split("/")[0] for mirror in mirrors)}
        return {name: self.registry.get(name, RegistrySettings()) for name in sorted(names)}

    def check_pull(self, name: ImageName) -> None:
        """Raise an error if no registry may be asked for an image.

        Raises:
            ImageNotFoundError: The name begins with `localhost/`. That stands for no registry,
                unless the file names one there.
            ImageDeniedError: See `check_allowed`.
        """
        if name.registry == "localhost" and not self._is_configured(name.registry):
            raise ImageNotFoundError(f"image {name}: there is no such image in the cluster")
        self.check_allowed(name)

    def _is_configured(self, registry: str) -> bool:
        return split_registry(registry) in map(split_registry, self.named())

    def check_allowed(self, name: ImageName) -> None:
        """Raise an error if images of this name may not be used.

        Raises:
            ImageDeniedError: The setting `allow` does not contain the registry; or the registry is
                on this node, and the file does not name it.
        """
        repository = f"{name.registry}/{name.repository}/"
        if self.allow is not None and not any(
            repository.startswith(f"{prefix.rstrip('/')}/") for prefix in self.allow
        ):
            raise ImageDeniedError(
                f"image {name}: this node only allows images from "
                f"{', '.join(self.allow) or 'nowhere'}",
                reason="REGISTRY_NOT_ALLOWED",
            )
        host, port = split_registry(name.registry)
        if is_loopback(host) and not self._is_configured(name.registry):
            written = name.registry.removesuffix(f":{port}")
            raise address_denied_error(f"image {name}", written, port)


def read_registries(path: Path) -> Registries:
    """Read a `--registries` file.

    Raises:
        StartupError: It cannot be read, or has an invalid setting.
    """
    try:
        registries = msgspec.convert(tomllib.loads(read_text(path)), Registries)
    except TextFileError as error:
        raise StartupError(f"{_FLAG}: {error}") from None
    except (OSError, ValueError) as error:
        raise StartupError(f"{_FLAG}: {path}: {error}") from None
    for name, settings in registries.registry.items():
        if "/" in name:  # only a mirror can have a path
            raise StartupError(
                f"{_FLAG}: {path}: {name} is not the address of a registry: use HOST[:PORT]"
            )
        for address in (name, *settings.mirrors):
            _, port = split_registry(address.split("/")[0])
            if "//" in address or not address.isprintable() or " " in address or port > PORT_MAX:
                raise StartupError(
                    f"{_FLAG}: {path}: {address} is not the address of a registry: use HOST[:PORT]"
                )
        if settings.ca:
            try:
                ssl.create_default_context(cafile=settings.ca)
            except (OSError, ValueError) as error:
                raise StartupError(
                    f"{_FLAG}: {path}: ca: {settings.ca} cannot be read: {error}"
                ) from None
    for network in registries.networks:
        try:
            parse_cidr(network, "networks")
        except InvalidArgumentError:
            raise StartupError(
                f"{_FLAG}: {path}: networks: {network} is not a network such as 10.1.0.0/16; for "
                'a registry on this node, add its name: [registry."localhost:5000"]'
            ) from None
    return registries


def split_registry(registry: str) -> tuple[str, int]:
    """Return the host and the port of a registry. `localhost` becomes 127.0.0.1."""
    host, _, port = registry.rpartition(":")
    if not is_integer(port) or (":" in host and not host.endswith("]")):
        host = registry
        port = str(_HTTPS_PORT)
    host = normalize_host(host)
    return _DOCKER_HUB.get(host, host), parse_integer(port)


def normalize_host(host: str) -> str:
    """Return the canonical form of a host name or address, for comparisons."""
    host = host.strip("[]").lower().removesuffix(".")
    return "127.0.0.1" if host == "localhost" else host


def is_loopback(registry: str) -> bool:
    """Return whether a registry is on this machine, so that plain HTTP is safe."""
    try:
        return ip_address(split_registry(registry)[0]).is_loopback
    except ValueError:
        return False
