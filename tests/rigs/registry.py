"""A container registry on a free loopback port: Debian's `docker-registry`."""

import contextlib
import re
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from prism_agent.data.images.registries import Registries, RegistrySettings
from prism_agent.data.images.settings import ImageSettings
from tests import needs
from tests.rigs.stores import StoreSettings

USER: Final = "prism"
PASSWORD: Final = "secret"
#: bcrypt, the only format that the registry reads.
_HTPASSWD: Final = f"{USER}:$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n"


@dataclass(frozen=True, slots=True)
class Registry:
    """A running registry.

    Args:
        address: Its host and port, such as 127.0.0.1:43567.
        directory: Its data, which tests may damage.
        process: The registry's process.
        needs_login: Whether it serves only `USER` with `PASSWORD`.
    """

    address: str
    directory: Path
    process: subprocess.Popen[bytes]
    needs_login: bool = False

    def push(self, layout: Path, name: str) -> str:
        """Push the images of an OCI layout's tag `latest`; return the reference to pull.

        Args:
            layout: A directory that `tests/rigs/image_builder.py` has written.
            name: Repository and tag, such as `tools/python:3.12`.
        """
        reference = f"{self.address}/{name}"
        # Otherwise skopeo reads /run/containers, which root's Podman closes to other users.
        login = f"--dest-creds={USER}:{PASSWORD}" if self.needs_login else "--dest-no-creds"
        subprocess.run(
            [
                "skopeo",
                "copy",
                "--quiet",
                "--all",
                "--dest-tls-verify=false",
                login,
                f"oci:{layout}:latest",
                f"docker://{reference}",
            ],
            check=True,
            timeout=120,
        )
        return reference


def open_registries(*addresses: str, **others: Any) -> ImageSettings:
    """Return the settings of a node that may use registries on loopback, and other settings."""
    registries = Registries(registry={each: RegistrySettings() for each in addresses})
    return StoreSettings(registries, **others)


def write_settings(path: Path, *addresses: str) -> Path:
    """Write the same settings as a file for `prism-agent --registries`."""
    path.write_text("".join(f'[registry."{each}"]\n' for each in addresses))
    return path


@contextlib.contextmanager
def run_registry(
    directory: Path,
    *,
    needs_login: bool = False,
    certificate: tuple[Path, Path] | None = None,
    can_delete: bool = True,
    listen: str = "127.0.0.1:0",
    prefix: tuple[str, ...] = (),
) -> Iterator[Registry]:
    """Run a registry for a `with` block.

    Args:
        directory: An existing directory for its data.
        needs_login: Whether to serve only `USER` with `PASSWORD`.
        certificate: File of a certificate and of its key, to use TLS instead of plain HTTP.
        can_delete: Whether clients may delete manifests.
        listen: Its IP address and port.
        prefix: A command that starts it, such as `nsenter …`.
    """
    needs.programs("docker-registry", "skopeo").check()
    config = directory / "config.yml"
    tls = f"certificate: {certificate[0]}, key: {certificate[1]}" if certificate else ""
    lines = [
        "version: 0.1",
        "log: {level: info, accesslog: {disabled: true}}",
        f"storage: {{filesystem: {{rootdirectory: {directory}/data}}, "
        f"delete: {{enabled: {str(can_delete).lower()}}}}}",
        f"http: {{addr: '{listen}', secret: tests, tls: {{{tls}}}}}",
    ]
    if needs_login:
        (directory / "htpasswd").write_text(_HTPASSWD)
        lines.append(f"auth: {{htpasswd: {{realm: prism, path: {directory}/htpasswd}}}}")
    config.write_text("\n".join(lines))
    log = directory / "log"
    with log.open("w") as output:
        command = [*prefix, "docker-registry", "serve", str(config)]
        process = subprocess.Popen(command, stderr=output)
    try:
        yield Registry(_wait_for_address(process, log), directory / "data", process, needs_login)
    finally:
        process.kill()
        process.wait()


def _wait_for_address(process: subprocess.Popen[bytes], log: Path) -> str:
    while True:
        ended = process.poll() is not None
        text = log.read_text()
        if match := re.search(r"listening on ([\d.]+:\d+)", text):
            return match[1]
        assert not ended, f"docker-registry did not start: {text}"
        time.sleep(0.01)
