"""Image references, as Docker reads them: [REGISTRY/]REPOSITORY[:TAG][@DIGEST]."""

import functools
import re
import secrets
from contextlib import suppress
from typing import Final, NamedTuple

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import HOST_IMAGE, shorten, validate_name
from prism_contract.numerals import parse_integer

#: The registry to use if a reference does not name one.
DOCKER_HUB: Final = "docker.io"

#: Prefix of the references of snapshots: snapshot://NAME.
SNAPSHOT: Final = "snapshot://"
#: The owner of the images that all projects can use. The names of other owners contain a dot.
SHARED: Final = "shared"
#: Repository of the images in the build cache. Nodes evict them when disk space is low.
BUILD_CACHE: Final = "localhost/prism/build-cache"
#: Prefix of the names of the volumes in the build cache. Each of them belongs to one node.
BUILD_CACHE_VOLUME: Final = "build-cache-"
#: Prefix of the names of the snapshots that cache a template with its program already running.
PREPARED: Final = "e2b-prepared-"
#: In a node's report, this prefix marks an entry that describes data other than an image or a
#: snapshot.
OTHER_DATA: Final = "/"
#: Separates the owner of an image from its reference.
_OWNER_END: Final = "//"
#: Prefix of the names of the temporary snapshots from which forks start.
_FORK: Final = "fork-of-"
_FORK_NAME: Final = re.compile(rf"{SNAPSHOT}{_FORK}(.+)-[0-9a-f]{{12}}")
#: Prefix of the names of the snapshots that are replicas of sandboxes paused to disk.
_PAUSED: Final = "paused-"

#: A longer reference or address of a registry is refused.
_LENGTH_MAX: Final = 512
_DEFAULT_TAG: Final = "latest"
#: Size of the cache of parsed references. Most sandboxes share a few images.
_CACHED_MAX: Final = 1024

_HOST: Final = (
    r"(?:[A-Za-z0-9](?:[-A-Za-z0-9]*[A-Za-z0-9])?(?:\.[A-Za-z0-9](?:[-A-Za-z0-9]*[A-Za-z0-9])?)*"
)
_REGISTRY: Final = re.compile(_HOST + r"|\[[0-9A-Fa-f:]+\])(?::[0-9]{1,5})?")
_PART: Final = r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*"
_REPOSITORY: Final = re.compile(rf"{_PART}(?:/{_PART})*")
_TAG: Final = re.compile(r"[A-Za-z0-9_][-A-Za-z0-9_.]{0,127}")
_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}")


class ImageName(NamedTuple):
    """A parsed reference. `str` returns its complete form, docker.io/library/python:3.12-slim.

    Attributes:
        registry: Host of the registry, with its port if the reference has one.
        repository: Path in the registry.
        tag: The tag; empty if the reference has a digest, because the digest is more exact.
        digest: Digest of the manifest; empty if the reference has none.
    """

    registry: str
    repository: str
    tag: str
    digest: str

    def __str__(self) -> str:
        return f"{self.registry}/{self._in_registry}"

    @property
    def short(self) -> str:
        """The short form, such as python:3.12-slim. It refers to the same image."""
        if self.registry != DOCKER_HUB:
            return str(self)
        name = self._in_registry.removeprefix("library/")
        # Without `library/`, a name such as localhost/x would be read as a registry.
        with suppress(InvalidArgumentError):
            if parse_image(name) == self:
                return name
        return str(self)

    @property
    def _in_registry(self) -> str:
        return self.repository + (f"@{self.digest}" if self.digest else f":{self.tag}")


@functools.lru_cache(maxsize=_CACHED_MAX)
def parse_image(reference: str, field: str = "image") -> ImageName:
    """Return the parts of an image reference, with Docker's defaults filled in.

    Args:
        reference: The text, such as python, python:3.12-slim or localhost:5000/team/app@sha256:….
        field: Name of the field, for errors.

    Raises:
        InvalidArgumentError: The text is not a valid reference.
    """
    if len(reference) > _LENGTH_MAX:
        raise _invalid(reference, field, f"it is longer than {_LENGTH_MAX} characters")
    name, at, digest = reference.partition("@")
    if at and not _DIGEST.fullmatch(digest):
        raise _invalid(reference, field, "a digest is sha256: and 64 hexadecimal digits")
    registry, slash, path = name.partition("/")
    if not slash or not (
        "." in registry
        or ":" in registry
        or registry == "localhost"
        or registry.lower() != registry
    ):
        registry = DOCKER_HUB
        path = name
    elif not _REGISTRY.fullmatch(registry):
        raise _invalid(reference, field, f"{shorten(registry)} is not the address of a registry")
    repository, colon, tag = path.partition(":")
    if colon and not _TAG.fullmatch(tag):
        raise _invalid(
            reference, field, "a tag has 1 to 128 characters of A-Z, a-z, 0-9, '_', '.' and '-'"
        )
    if not _REPOSITORY.fullmatch(repository):
        raise _invalid(
            reference,
            field,
            "use [REGISTRY/]NAME[:TAG] with a-z, 0-9, '.', '_', '-' and '/' in NAME, such as "
            "python:3.12-slim",
        )
    if registry == "index.docker.io":
        registry = DOCKER_HUB
    if registry == DOCKER_HUB and "/" not in repository:
        repository = f"library/{repository}"
    return ImageName(registry, repository, "" if digest else tag or _DEFAULT_TAG, digest)


def snapshot_name(reference: str, field: str = "image") -> str:
    """Return the NAME of a reference snapshot://NAME; empty if it is the reference of an image.

    Raises:
        InvalidArgumentError: The name is not valid.
    """
    if not reference.startswith(SNAPSHOT):
        return ""
    return validate_name(reference.removeprefix(SNAPSHOT), field)


def check_digest(digest: str) -> None:
    """Raise InvalidArgumentError if a digest is invalid. A valid one cannot contain an owner.

    An empty digest is valid.
    """
    if digest and not _DIGEST.fullmatch(digest):
        raise _invalid(digest, "digest", "a digest is sha256: and 64 hexadecimal digits")


def add_owner(owner: str, reference: str) -> str:
    """Return the reference of an image or snapshot with its owner: evals.17//python:3.12.

    The owner is a namespace: it separates the images of different projects on agents and in the
    control plane's state. Clients neither send nor receive references with an owner. The image
    `host` has no owner.

    Args:
        owner: The name and id of a project, or `SHARED`, or empty for the default project.
        reference: A reference or digest of an image, or snapshot://NAME; empty for the references
            in an archive.
    """
    if not owner or reference == HOST_IMAGE:
        return reference
    if reference.startswith(SNAPSHOT):
        return f"{SNAPSHOT}{owner}/{reference.removeprefix(SNAPSHOT)}"
    return f"{owner}{_OWNER_END}{reference}"


def split_owner(reference: str) -> tuple[str, str]:
    """Return the owner and the reference that were given to `add_owner`."""
    if reference.startswith(SNAPSHOT):
        owner, _, name = reference.removeprefix(SNAPSHOT).rpartition("/")
        return owner, f"{SNAPSHOT}{name}"
    owner, _, plain = reference.rpartition(_OWNER_END)
    return owner, plain


def project_of_owner(owner: str) -> str:
    """Return the name of the project in an owner; empty for the default project and `SHARED`."""
    return owner.rpartition(".")[0]


def without_owner(reference: str) -> str:
    """Return the reference of an image or snapshot without its owner, as users see it."""
    return split_owner(reference)[1]


def fork_name(sandbox: str) -> str:
    """Return a unique name for the snapshot from which forks of a sandbox start."""
    return f"{_FORK}{sandbox[:40].rstrip('-')}-{secrets.token_hex(6)}"


def forked_from(reference: str) -> str:
    """Return the original's name (at most 40 characters) for a fork's snapshot, else empty."""
    match = _FORK_NAME.fullmatch(reference)
    return match[1] if match else ""


def paused_copy_name(sandbox: str) -> str:
    """Return a unique name for the snapshot that is the replica of a saved sandbox."""
    return f"{_PAUSED}{sandbox[:40].rstrip('-')}-{secrets.token_hex(6)}"


def parse_registry(address: str, field: str = "registry") -> str:
    """Return the address of a registry in the form of `ImageName.registry`.

    Args:
        address: HOST or HOST:PORT, or a URL as Docker writes it into its config.json; empty means
            Docker Hub.
        field: Name of the field, for errors.

    Raises:
        InvalidArgumentError: The text is not the address of a registry.
    """
    host = re.sub(r"^https?://|(/v[12])?/?$", "", address) if address else DOCKER_HUB
    if host in (DOCKER_HUB, "index.docker.io", "registry-1.docker.io"):
        return DOCKER_HUB
    if len(host) > _LENGTH_MAX or not _REGISTRY.fullmatch(host):
        raise InvalidArgumentError(
            f"{field}: {shorten(address)} is not the address of a registry: use HOST or HOST:PORT, "
            "such as ghcr.io",
            field=field,
        )
    return host


@functools.lru_cache(maxsize=_CACHED_MAX)
def short_name(reference: str) -> str:
    """Return the short form of a reference. An invalid reference is returned unchanged.

    References of snapshots and `host` are returned unchanged too. An owner prefix is kept.
    """
    if reference.startswith(SNAPSHOT) or reference == HOST_IMAGE:
        return reference
    owner, plain = split_owner(reference)
    try:
        return add_owner(owner, parse_image(plain).short)
    except InvalidArgumentError:
        return reference


def without_tag(reference: str) -> str:
    """Return a reference without its tag. The owner, if there is one, is kept."""
    name, colon, tag = reference.rpartition(":")
    return name if colon and "/" not in tag else reference


def _invalid(reference: str, field: str, why: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{field}: {shorten(reference)} is not an image reference: {why}", field=field
    )


def step_name(sandbox_id: str, number: int) -> str:
    """Return the name of the snapshot that holds a sandbox's files after a step of its history."""
    return f"{sandbox_id}-step-{number}"


def is_step_of(image: str, sandbox_id: str) -> bool:
    """Return whether the image in a spec is the snapshot of a step of this sandbox."""
    step = parse_step_name(without_owner(image).removeprefix(SNAPSHOT))
    return step is not None and step[0] == sandbox_id


def parse_step_name(name: str) -> tuple[str, int] | None:
    """Return the sandbox id and step number in a `step_name`; None for any other name."""
    match = re.fullmatch(r"(sb-[0-9a-z]+)-step-(0|[1-9][0-9]{0,15})", name)
    return None if match is None else (match[1], parse_integer(match[2]))


def is_cache_volume(name: str) -> bool:
    """Return whether a build has made a volume. A user's volume can have the same prefix."""
    return name.startswith(BUILD_CACHE_VOLUME) and bool(
        re.fullmatch("[0-9a-f]{24}", name.removeprefix(BUILD_CACHE_VOLUME))
    )
