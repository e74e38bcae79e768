"""Reads and writes one repository of a container registry, as the OCI distribution API defines it.

skopeo transfers images. Snapshots are larger. They are sent in parts, so that they need no second
copy on the disk, and a broken transfer continues where it was.
"""

import base64
import hashlib
import json
import logging
import re
import ssl
import threading
import urllib.error
import urllib.parse
import urllib.request
from http.client import HTTPException
from typing import Any, Final

from prism_agent.images.credentials import Credentials
from prism_agent.images.errors import ImageDeniedError, ImageError, RegistryError
from prism_agent.images.network.connector import Connector
from prism_agent.images.registries import Registries, RegistrySettings, is_loopback
from prism_agent.registry.requests import make_opener
from prism_common.limits import MIB

logger = logging.getLogger(__name__)

#: Time without an answer after which a registry counts as unreachable.
_TIMEOUT_S: Final = 60.0
#: Registries accept manifests of up to 4 MiB.
MANIFEST_BYTES_MAX: Final = 4 * MIB
_ANSWER_BYTES_MAX: Final = 1 * MIB
_TAGS_PER_PAGE: Final = 1000
_MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
#: Those of images that skopeo has pushed.
_MANIFESTS: Final = f"{_MANIFEST}, application/vnd.docker.distribution.manifest.v2+json"
#: Without the boundary, a long word would be tried from each of its characters.
_CHALLENGE: Final = re.compile(r'\b(\w+)="([^"]*)"')
#: Content and media type of the configuration of an empty manifest, as the OCI image specification
#: defines it. A tag with it stands for nothing.
_EMPTY: Final = b"{}"
_EMPTY_TYPE: Final = "application/vnd.oci.empty.v1+json"


class RegistryClient:
    """A repository. Methods block, and can run in any thread.

    Args:
        address: The registry, as HOST or HOST:PORT.
        repository: The path of the repository.
        credentials: The credentials for registries.
        registries: How to reach them.
    """

    def __init__(
        self, address: str, repository: str, credentials: Credentials, registries: Registries
    ) -> None:
        self.name = f"{address}/{repository}"
        self._address = address
        self._repository = repository
        self._credentials = credentials
        settings = registries.registry.get(address, RegistrySettings())
        self._may_use_http = settings.insecure or is_loopback(address)
        context = ssl.create_default_context()
        if settings.ca:
            context.load_verify_locations(settings.ca)
        if self._may_use_http:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        self._opener = make_opener(Connector(registries), context)
        #: `http` or `https`; empty: not known yet.
        self._scheme = ""
        #: Value of the header that the registry has accepted last.
        self._authorization = ""
        self._lock = threading.Lock()

    def add_blob(self, data: bytes) -> str:
        """Store a blob, unless the repository has it, and return its digest.

        Raises:
            ImageError: The registry cannot be used.
        """
        digest = _digest(data)
        if self._call("HEAD", f"blobs/{digest}") is not None:
            return digest
        _, headers = self._need("POST", "blobs/uploads/", b"")
        location = headers.get("Location", "")
        location += f"{'&' if '?' in location else '?'}digest={urllib.parse.quote(digest)}"
        self._need("PUT", location, data, "application/octet-stream")
        return digest

    def read_blob(self, digest: str, size_max: int) -> bytes:
        """Return a blob, whose digest is checked.

        Raises:
            ImageError: It is missing, too large or damaged, or the registry cannot be used.
        """
        data, _ = self._need("GET", f"blobs/{digest}", size_max=size_max)
        if _digest(data) != digest:
            raise self._error(f"it sent damaged data for {digest}", RegistryError)
        return data

    def has_tag(self, tag: str) -> bool:
        """Return whether the repository has a manifest of any kind with a tag.

        Raises:
            ImageError: The registry cannot be used.
        """
        return self._call("HEAD", f"manifests/{tag}") is not None

    def read_manifest(self, tag: str) -> dict[str, Any] | None:
        """Return the manifest of a tag; None if there is no such tag, or it was removed.

        Raises:
            ImageError: The registry cannot be used.
        """
        found = self._read_manifest(tag)
        return found[0] if found else None

    def _read_manifest(self, tag: str) -> tuple[dict[str, Any], str] | None:
        """Return a manifest and its digest."""
        answer = self._call("GET", f"manifests/{tag}", size_max=MANIFEST_BYTES_MAX)
        if answer is None:
            return None
        try:
            manifest = dict(json.loads(answer[0]))
            is_empty = manifest.get("config", {}).get("mediaType") == _EMPTY_TYPE
        except (ValueError, TypeError, AttributeError):
            raise self._error(f"the manifest of {tag} is damaged", ImageError) from None
        return None if is_empty else (manifest, _digest(answer[0]))

    def write_manifest(self, tag: str, manifest: dict[str, Any]) -> str:
        """Store a manifest under a tag, and return its digest. The repository must have its blobs.

        Raises:
            ImageError: The registry does not accept it.
        """
        data = json.dumps({"schemaVersion": 2, "mediaType": _MANIFEST, **manifest}).encode()
        if len(data) > MANIFEST_BYTES_MAX:
            raise self._error(f"the manifest of {tag} is too large", ImageError)
        self._need("PUT", f"manifests/{tag}", data, _MANIFEST)
        return _digest(data)

    def remove(self, tag: str, *, tag_only: bool = False) -> bool:
        """Remove a tag with its manifest; return whether there was one.

        The registry frees the space of the blobs when it next collects its garbage. If it does not
        allow to delete, the tag stays, but stands for nothing.

        Args:
            tag: The tag.
            tag_only: Keep the manifest, because other tags may have it too.

        Raises:
            ImageError: The registry cannot be used.
        """
        found = self._read_manifest(tag)
        if found is None:
            return False
        if tag_only or not self._delete(tag, found[1]):
            # Most registries can only delete manifests, not tags. So the tag gets one of its own.
            empty = {"mediaType": _EMPTY_TYPE, "digest": self.add_blob(_EMPTY), "size": len(_EMPTY)}
            written = self.write_manifest(tag, {"config": empty, "layers": [empty]})
            if tag_only:
                self._delete(tag, written)
        return True

    def _delete(self, tag: str, digest: str) -> bool:
        """Delete a manifest; return False if the registry does not allow it."""
        try:
            self._call("DELETE", f"manifests/{digest}")
        except ImageDeniedError as error:
            logger.warning(
                "the registry keeps the data of a removed snapshot",
                extra={"tag": tag, "error": error.message},
            )
            return False
        return True

    def tags(self) -> list[str]:
        """Return all tags.

        Raises:
            ImageError: The registry cannot be used.
        """
        tags: list[str] = []
        while True:
            last = f"&last={urllib.parse.quote(tags[-1])}" if tags else ""
            answer = self._call("GET", f"tags/list?n={_TAGS_PER_PAGE}{last}")
            if answer is None:
                return tags
            try:
                page = [str(tag) for tag in json.loads(answer[0]).get("tags") or ()]
            except (ValueError, AttributeError, TypeError):
                raise self._error("it sent a damaged list of tags", ImageError) from None
            # Some registries ignore `last`.
            new = [tag for tag in page if not tags or tag not in tags]
            tags += new
            if len(page) < _TAGS_PER_PAGE or not new:
                return tags

    # ── HTTP ──

    def _need(
        self,
        method: str,
        path: str,
        data: bytes | None = None,
        kind: str = "",
        size_max: int = _ANSWER_BYTES_MAX,
    ) -> tuple[bytes, Any]:
        """Return the answer to a request, which must not be "not found"."""
        answer = self._call(method, path, data, kind, size_max)
        if answer is None:
            raise self._error(f"{path.partition('?')[0]} is missing", ImageError)
        return answer

    def _call(
        self,
        method: str,
        path: str,
        data: bytes | None = None,
        kind: str = "",
        size_max: int = _ANSWER_BYTES_MAX,
    ) -> tuple[bytes, Any] | None:
        """Send a request; return the body and the headers of the answer, or None for 404.

        Args:
            method: The method.
            path: Path in the repository, or the address that an earlier answer has named.
            data: The body.
            kind: Content type of the body.
            size_max: Larger answers are refused.

        Raises:
            ImageError: The registry refuses the request, or cannot be reached.
        """
        base = f"{self._find_scheme()}://{self._host}/v2/{self._repository}/"
        address = urllib.parse.urljoin(base, path)
        for attempt in (1, 2):
            request = urllib.request.Request(address, data, method=method)  # noqa: S310
            if kind:
                request.add_header("Content-Type", kind)
            if "/manifests/" in address:
                request.add_header("Accept", _MANIFESTS)
            # Registries redirect to storage services, which must not get the credentials.
            if self._authorization and address.startswith(f"{self._scheme}://{self._host}/"):
                request.add_unredirected_header("Authorization", self._authorization)
            try:
                with self._opener.open(request, timeout=_TIMEOUT_S) as answer:
                    body = b"" if method == "HEAD" else answer.read(size_max + 1)
                    if len(body) > size_max:
                        raise self._error("its answer is too large", ImageError)
                    return body, answer.headers
            except urllib.error.HTTPError as error:
                with error:
                    if error.code == 404:
                        return None
                    challenge = error.headers.get("WWW-Authenticate", "")
                    if error.code != 401 or attempt == 2 or not self._log_in(challenge):
                        raise self._refused(error) from None
            except (OSError, HTTPException) as error:
                raise self._unreachable(error) from None
        raise AssertionError  # the second attempt returns or raises

    @property
    def _host(self) -> str:
        return "registry-1.docker.io" if self._address == "docker.io" else self._address

    def _find_scheme(self) -> str:
        """Return the scheme of the registry: http only if the settings allow it."""
        with self._lock:
            if not self._scheme and self._may_use_http:
                try:
                    with self._opener.open(f"https://{self._host}/v2/", timeout=_TIMEOUT_S):
                        pass
                except urllib.error.HTTPError as error:
                    error.close()
                except (OSError, HTTPException) as error:
                    if not isinstance(getattr(error, "reason", error), ssl.SSLError):
                        raise self._unreachable(error) from None
                    self._scheme = "http"
            self._scheme = self._scheme or "https"
            return self._scheme

    def _log_in(self, challenge: str) -> bool:
        """Find the credentials that the registry asks for; return False if there are none."""
        kind, _, text = challenge.partition(" ")
        login = self._credentials.find(self._address)
        basic = f"Basic {base64.b64encode(login.encode()).decode()}" if login else ""
        if kind.lower() == "basic":
            self._authorization = basic
            return bool(basic)
        fields = dict(_CHALLENGE.findall(text))
        realm = fields.pop("realm", "")
        if kind.lower() != "bearer" or not realm.startswith(("https://", f"{self._scheme}://")):
            return False
        request = urllib.request.Request(f"{realm}?{urllib.parse.urlencode(fields)}")  # noqa: S310
        if basic:
            request.add_unredirected_header("Authorization", basic)
        try:
            with self._opener.open(request, timeout=_TIMEOUT_S) as answer:
                found = json.loads(answer.read(_ANSWER_BYTES_MAX))
            token = found.get("token") or found["access_token"]
        except urllib.error.HTTPError as error:
            with error:
                raise self._refused(error) from None
        except (OSError, HTTPException) as error:
            raise self._unreachable(error) from None
        except (ValueError, KeyError, AttributeError, TypeError):
            raise self._error("its server for logins returns no token", RegistryError) from None
        self._authorization = f"Bearer {token}"
        return True

    def _refused(self, error: urllib.error.HTTPError) -> ImageError:
        """Return the error for an answer with a status that is no success."""
        if error.code in (401, 403):
            return self._error(
                "it refuses access: give the cluster credentials that can push with "
                "`prismctl image login`",
                ImageDeniedError,
            )
        if error.code == 405:
            return self._error(
                "it does not allow to delete: allow that in its settings", ImageDeniedError
            )
        # After a redirect, another server can have written the text. So users do not get it.
        text = error.read(200).decode(errors="replace")
        logger.info("a registry refuses", extra={"registry": self.name, "answer": text})
        kind = RegistryError if error.code >= 500 or error.code == 429 else ImageError
        return self._error(f"it answers with status {error.code}", kind)

    def _unreachable(self, error: Exception) -> ImageError:
        """Return the error for a failed connection, without anything that a server has sent."""
        cause = getattr(error, "reason", error)
        logger.info("a registry cannot be used", extra={"registry": self.name, "error": str(cause)})
        reason = "it does not speak HTTP"
        if isinstance(cause, ssl.SSLCertVerificationError):
            reason = f"its certificate is not valid: {cause.verify_message}"
        elif isinstance(cause, ssl.SSLError):
            reason = "it does not use TLS"
        elif isinstance(cause, OSError):
            reason = cause.strerror or "timeout"
        return self._error(f"the node does not reach it: {reason}", RegistryError)

    def _error(self, text: str, kind: type[ImageError]) -> ImageError:
        return kind(f"registry {self.name}: {text}")


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"
