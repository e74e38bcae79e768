"""Two network namespaces that are connected only with each other.

One has the harness, Docker, Prism and everything that they start. The other has the mirror. Neither
has a device that leads anywhere else, so no packet can leave the machine, whatever a task does.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.rigs.fakes.stand_ins import authority

#: Runs a command in the first namespace. It has a /run of its own, because sockets there, such as
#: those of resolvers, would lead out.
ISOLATED: Final = ("unshare", "--net", "--mount", "sh", "-c",
                   'mount -t tmpfs none /run && exec "$@"', "-")  # fmt: skip
#: Sandboxes with "the internet" cannot reach private addresses, so these look public.
_MIRROR: Final = "9.0.0.1"
_NODE: Final = "9.0.0.2"
_NAMESPACE: Final = "mirror"
#: Docker's bridges, and the tunnels that modules of the kernel create in each namespace. These
#: reach only other devices of their namespace.
_HARMLESS: Final = [
    "bridge",
    "sit",
    "ipip",
    "gre",
    "gretap",
    "erspan",
    "ip6tnl",
    "ip6gre",
    "vti",
    "vti6",
]
_START_TIMEOUT_S: Final = 60


@dataclass(frozen=True)
class Link:
    """How far away the mirror is. All clients share its bandwidth."""

    round_trip_ms: int = 20
    megabits: int = 200


def _ip(*arguments: str) -> str:
    return subprocess.check_output(("ip", *arguments), text=True)


def _devices(*namespace: str) -> list[str]:
    """Return the devices that could carry a packet out of a namespace."""
    devices = json.loads(_ip(*namespace, "-json", "-details", "link"))
    kinds = {each["ifname"]: each.get("linkinfo", {}).get("info_kind") for each in devices}
    return [name for name, kind in kinds.items() if name != "lo" and kind not in _HARMLESS]


def connect(directory: Path, link: Link) -> None:
    """Create the mirror's namespace, and make it the whole internet of this process.

    Raises:
        RuntimeError: The process was not started with `ISOLATED`.
    """
    if found := _devices():
        raise RuntimeError(f"the suite is not isolated: it has the devices {', '.join(found)}")
    _ip("netns", "add", _NAMESPACE)
    _ip("link", "add", "uplink", "type", "veth", "peer", "name", "uplink", "netns", _NAMESPACE)
    for namespace, address in (((), _NODE), (("-n", _NAMESPACE), _MIRROR)):
        _ip(*namespace, "address", "add", f"{address}/30", "dev", "uplink")
        for device in ("lo", "uplink"):
            _ip(*namespace, "link", "set", device, "up")
    _ip("route", "add", "default", "via", _MIRROR)
    limit = f"root tbf rate {link.megabits}mbit burst 256k latency 100ms"
    subprocess.check_call(("tc", "-n", _NAMESPACE, "qdisc", "add", "dev", "uplink", *limit.split()))
    resolver = Path(os.path.realpath("/etc/resolv.conf"))
    if not resolver.exists():  # it was a link into /run
        resolver.parent.mkdir(parents=True, exist_ok=True)
        resolver.touch()
    (directory / "resolv.conf").write_text(f"nameserver {_MIRROR}\n")
    subprocess.check_call(("mount", "--bind", directory / "resolv.conf", resolver))
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ["SSL_CERT_FILE"] = str(authority() / "ca.pem")
    check_isolation()


def check_isolation() -> None:
    """Check that each namespace has one device, and that it leads to the other namespace.

    Raises:
        RuntimeError: There is another way out.
    """
    names = [*_devices(), *_devices("-n", _NAMESPACE)]
    if names != ["uplink", "uplink"] or f"link-netns {_NAMESPACE}" not in _ip("link"):
        raise RuntimeError(f"the suite is not isolated: it has the devices {', '.join(names)}")


@contextmanager
def mirror(site: Path, directory: Path, link: Link) -> Iterator[None]:
    """Run the mirror. It writes its requests to mirror.log in the directory."""
    log = directory / "mirror.log"
    certificates = directory / "certificates"
    certificates.mkdir(exist_ok=True)
    command = (
        "nsenter",
        f"--net=/run/netns/{_NAMESPACE}",
        sys.executable,
        "-m",
        "tests.suite.mirror",
        site,
        certificates,
        _MIRROR,
        str(link.round_trip_ms / 1000),
    )
    with (
        log.open("wb") as output,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output) as process,
    ):
        deadline_s = time.monotonic() + _START_TIMEOUT_S
        while not log.stat().st_size:
            if process.poll() is not None or time.monotonic() > deadline_s:
                raise RuntimeError("the mirror does not start")
            time.sleep(0.02)
        yield
