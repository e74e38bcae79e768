"""Errors of images, and what the messages of skopeo mean.

A message of skopeo can contain an answer of any server to which a registry has sent the node. So
users never get its text, which is only in the agent's log.
"""

import logging
import re
from typing import Final, NamedTuple

from prism_common import errors

logger = logging.getLogger(__name__)

#: Characters of a message of skopeo in the log.
_LENGTH_MAX: Final = 1000
#: What skopeo writes if the agent refuses a connection (`network/skopeo.py`). The only listeners on
#: its loopback device are those of open registries.
_CLOSED: Final = re.compile(
    r"socks connect tcp [\d.:]+->(?P<host>[\w.-]+|\[[\da-f:.]+\]):(?P<port>\d+): unknown error (?:"
    r"connection not allowed by ruleset|(?P<plain>command not supported))"
    r"|dial tcp (?P<own_host>127\.[\d.]+):(?P<own_port>\d+): connect: connection refused"
)
_STATUS: Final = re.compile(r"(?:StatusCode|HTTP status|status code|response code)\D{0,9}(\d{3})\b")
_FILE: Final = "the file of prism-agent --registries"


class ImageError(errors.PrismError):
    """An image cannot be used. `code` says why: IMAGE_NOT_FOUND, IMAGE_DENIED, and so on."""

    reason = "IMAGE_FAILED"


class ImageNotFoundError(ImageError, errors.NotFoundError):
    """The registry does not have the image."""

    reason = "IMAGE_NOT_FOUND"


class ImageDeniedError(ImageError, errors.PermissionDeniedError):
    """The registry or the node's settings refuse access to the image."""

    reason = "IMAGE_DENIED"


class ImageUnusableError(ImageError, errors.WrongStateError):
    """The image or this node is not suitable."""

    reason = "IMAGE_INVALID"


class ImageDiskFullError(ImageError, errors.DiskFullError):
    """The node's disk has no space for the image."""

    reason = "IMAGE_DISK_FULL"


class ImageQuotaError(ImageError, errors.QuotaExceededError):
    """The image is larger than what the quota of its project leaves."""

    reason = "QUOTA_EXCEEDED"


class RegistryError(ImageError, errors.RegistryUnreachableError):
    """The registry cannot be used now."""

    reason = "REGISTRY_UNREACHABLE"


class _Rule(NamedTuple):
    """What it means if a message of skopeo matches a pattern."""

    pattern: str
    error: type[ImageError]
    advice: str
    reason: str = ""
    may_pass: bool = False


#: The first match counts, so the more exact patterns come first.
_RULES: Final = (
    _Rule(
        r"no space left on device|disk quota exceeded",
        ImageDiskFullError,
        "the node's disk is full: free some space, or use another node",
        may_pass=True,
    ),
    _Rule(
        r"fetching external blob",
        ImageUnusableError,
        "some of its layers are on other servers, which do not return them: use an image that has "
        "all its layers",
    ),
    _Rule(
        r"no image found in (manifest list|image index)|operating system mismatch",
        ImageUnusableError,
        "it has no variant for this node's architecture: use another image, or a node of another "
        "architecture",
        "IMAGE_ARCHITECTURE",
    ),
    _Rule(
        r"too ?many ?requests",
        RegistryError,
        "the registry limits the number of pulls: wait, or log in with `prismctl image login`",
        "REGISTRY_BUSY",
    ),
    _Rule(
        r"manifest unknown|name unknown|repository name not known|not ?found",
        ImageNotFoundError,
        "the registry does not have it: check the name and the tag",
    ),
    _Rule(
        r"unauthorized|authentication required|access to the resource is denied|denied:"
        r"|invalid username/password|forbidden",
        ImageDeniedError,
        "the registry refuses access: check the name, and log in with `prismctl image login`",
    ),
    _Rule(
        r"x509:|certificate|tls: ",
        RegistryError,
        "the node does not trust the registry's certificate: name its CA in the file of "
        "prism-agent --registries",
    ),
    _Rule(
        r"server gave HTTP response to HTTPS client",
        RegistryError,
        "the registry does not use TLS: allow that with `insecure = true` in the file of "
        "prism-agent --registries",
    ),
    _Rule(
        r"digest did not match|does not match|digest mismatch|size mismatch|invalid tar header"
        r"|processing tar file|gzip: invalid|invalid checksum|magic number|flate: corrupt"
        r"|unsupported|invalid character|breakout|cannot unmarshal|unknown media",
        ImageUnusableError,
        "its data is damaged or not an image: push it to the registry again",
    ),
    _Rule(
        r"unexpected EOF|(?<=\": )EOF|connection reset|broken pipe|use of closed|stream error"
        r"|internal server error|bad gateway|service unavailable|gateway time"
        r"|error locating layer|layer not known",
        RegistryError,
        "the connection to the registry broke: try again",
        may_pass=True,
    ),
    _Rule(
        r"connection refused|no such host|timeout|timed out|deadline exceeded|no route to host"
        r"|network is unreachable|host unreachable|server misbehaving|temporary failure"
        r"|pinging container registry",
        RegistryError,
        "the node does not reach the registry: check the registry's address and the node's network",
    ),
)


def closed_address(
    what: str, host: str, port: int, *, plain_http: bool = False
) -> ImageDeniedError:
    """Return the error for a server with which the traffic of images may not connect.

    Args:
        what: The image or registry that needs it.
        host: Name or address of the server.
        port: Its port.
        plain_http: Whether only plain HTTP is closed.
    """
    host = f"[{host}]" if ":" in host and not host.startswith("[") else host
    name = host if port == (80 if plain_http else 443) else f"{host}:{port}"
    reason, line = "its address is private, or on the node", ""
    if plain_http:
        reason, line = "it does not use TLS", " and `insecure = true`"
    return ImageDeniedError(
        f"{what}: the node may not connect to {name}, because {reason}: to allow that, an operator "
        f'adds `[registry."{name}"]`{line} to {_FILE}',
        reason="REGISTRY_CLOSED",
    )


def from_skopeo(reference: str, output: str) -> ImageError:
    """Return the error that a failed skopeo process has reported.

    Args:
        reference: The image, for the message.
        output: What the process wrote to its standard error. `retry_after_s` of the result is set
            if the same pull can succeed later.
    """
    found = re.findall(r'level=(?:fatal|error) msg="((?:[^"\\]|\\.)*)"', output)
    text = found[-1].replace('\\"', '"') if found else output.strip()
    logger.info("skopeo failed", extra={"image": reference, "error": _shorten(text)})
    if (closed := _CLOSED.search(text)) and "external blob" not in text:
        host, port = closed["host"] or closed["own_host"], closed["port"] or closed["own_port"]
        return closed_address(
            f"image {reference}", host, int(port), plain_http=closed["plain"] is not None
        )
    # The name of an image can contain any word.
    repository = reference.partition("@")[0].rpartition(":")[0]
    searched = text.replace(reference, "").replace(repository, "")
    for rule in _RULES:
        if match := re.search(rule.pattern, searched, re.IGNORECASE):
            return rule.error(
                f"image {reference}: {rule.advice} ({match[0].strip(': ')})",
                reason=rule.reason,
                retry_after_s=1.0 if rule.may_pass else None,
            )
    if status := _STATUS.search(searched):
        return ImageError(f"image {reference}: the registry answers with status {status[1]}")
    reason = "the log of the node's agent says why" if text else "skopeo was killed"
    return ImageError(f"image {reference}: it cannot be copied: {reason}")


def _shorten(text: str) -> str:
    """Return the end of a message, which has the cause."""
    text = "".join(each if each.isprintable() else " " for each in text)
    return text if len(text) <= _LENGTH_MAX else f"…{text[-_LENGTH_MAX:]}"
