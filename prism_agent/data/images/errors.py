"""Image errors. They never quote a server's response: a registry can redirect to any server."""

from typing import Final

from prism_contract import errors
from prism_contract.causes import IMAGE_FORGED

REGISTRIES_FILE: Final = "the file of prism-agent --registries"


class ImageError(errors.PrismError):
    """An image cannot be used. `reason` says why: IMAGE_NOT_FOUND, IMAGE_DENIED, and so on."""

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


class ImageForgedError(ImageUnusableError):
    """Another node has sent files that do not belong to the digests of the image."""

    reason = IMAGE_FORGED

    def __init__(self, name: object) -> None:
        super().__init__(
            f"image {name}: another node has sent forged files for it: tell an operator, who "
            "finds the name of that node in the log of the leader"
        )


class ImageDiskFullError(ImageError, errors.DiskFullError):
    """The node's disk has no space for the image."""

    reason = "IMAGE_DISK_FULL"


class ImageQuotaError(ImageError, errors.QuotaExceededError):
    """The image is larger than its project's remaining quota."""

    reason = "QUOTA_EXCEEDED"


class ImportBrokenError(ImageError, errors.WrongStateError):
    """The archive of a data set has not arrived completely."""

    reason = "IMPORT_BROKEN"

    def __init__(self, name: object) -> None:
        super().__init__(f"image {name}: the upload was interrupted: run the import again")


class ImportBaseGoneError(ImageError, errors.WrongStateError):
    """This node does not have an archive from which an import wants to copy."""

    reason = "IMPORT_BASE_GONE"

    def __init__(self, name: object) -> None:
        super().__init__(f"image {name}: the node has removed its base: run the import again")


class RegistryError(ImageError, errors.RegistryUnreachableError):
    """The registry cannot be used now."""

    reason = "REGISTRY_UNREACHABLE"


def address_denied_error(
    what: str, host: str, port: int, *, plain_http: bool = False
) -> ImageDeniedError:
    """Return the error for a server that the node may not contact for images.

    Args:
        what: The image or registry that needs it.
        host: Name or address of the server.
        port: The server's port.
        plain_http: Whether only plain HTTP is forbidden.
    """
    host = f"[{host}]" if ":" in host and not host.startswith("[") else host
    name = host if port == (80 if plain_http else 443) else f"{host}:{port}"
    reason = "its address is private, or on the node"
    line = ""
    if plain_http:
        reason = "it does not use TLS"
        line = " and `insecure = true`"
    return ImageDeniedError(
        f"{what}: the node may not connect to {name}, because {reason}: to allow that, an operator "
        f'adds `[registry."{name}"]`{line} to {REGISTRIES_FILE}',
        reason="REGISTRY_CLOSED",
    )
