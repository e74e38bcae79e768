"""Network namespaces that a bridge connects, and packets that do not arrive."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterable
from typing import Final

from tests.rigs.programs import run_program

NETWORK: Final = "10.213.0"
#: Address of the processes that are in no machine, such as the clients.
CLIENTS: Final = f"{NETWORK}.1"
_BRIDGE: Final = "prism0"
_INSIDE: Final = "PRISM_TEST_INSIDE_NAMESPACES"


def run(*argv: str, stdin: str = "") -> str:
    """Run a program and return its output.

    Raises:
        ProgramError: The program has failed.
    """
    return run_program(*argv, text=stdin).stdout


def enter_namespaces(module: str) -> None:
    """Start a program again in new namespaces, unless it is there. Its processes end with it.

    Raises:
        SystemExit: The user is not root.
    """
    if _INSIDE in os.environ:
        return
    if os.geteuid() != 0:
        raise SystemExit(f"run {module} as root: it creates network namespaces")
    os.environ[_INSIDE] = "1"
    # The shell is the first process of its namespace. It collects orphans, and when it ends, the
    # kernel kills all that are left.
    script = 'mkdir -p /run/netns && mount -t tmpfs prism-tests /run/netns; "$@"; exit $?'
    command = (sys.executable, "-m", module, *sys.argv[1:])
    spaces = ("--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
    os.execvp("unshare", ("unshare", *spaces, "sh", "-c", script, "sh", *command))


def create_bridge() -> None:
    """Create the bridge that connects all machines.

    Raises:
        SystemExit: This process is not in a new network namespace.
    """
    links = json.loads(run("ip", "-j", "link"))
    if any(link["ifname"] != "lo" for link in links):
        raise SystemExit("the network namespace is not new: call `enter_namespaces` first")
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", _BRIDGE, "type", "bridge")
    run("ip", "address", "add", f"{CLIENTS}/24", "dev", _BRIDGE)
    run("ip", "link", "set", _BRIDGE, "up")


class Machine:
    """A network namespace with its own address.

    Args:
        number: Makes the address and the names unique.
    """

    def __init__(self, number: int) -> None:
        self.number = number
        self.namespace = f"prism-{os.getpid()}-{number}"
        self.address = f"{NETWORK}.{10 + number}"
        #: The file of the namespace.
        self.network = f"/run/netns/{self.namespace}"
        #: Starts a program in the namespace. `ip netns exec` would hide the cgroups.
        self.prefix = ("nsenter", f"--net={self.network}")
        self._outer = f"prism0v{number}"

    def build(self) -> None:
        """Create the namespace with its link to the bridge."""
        outer = self._outer
        inside = ("ip", "-n", self.namespace)
        run("ip", "netns", "add", self.namespace)
        run("ip", "link", "add", outer, "type", "veth", "peer", "eth0", "netns", self.namespace)
        run("ip", "link", "set", outer, "master", _BRIDGE, "up")
        run(*inside, "address", "add", f"{self.address}/24", "dev", "eth0")
        run(*inside, "link", "set", "eth0", "up")
        run(*inside, "link", "set", "lo", "up")

    def remove(self) -> None:
        """Remove the namespace."""
        run_program("ip", "netns", "del", self.namespace, status=None)  # `build` may have failed

    def connect(self, is_connected: bool) -> None:
        """Plug its cable in, or pull it out."""
        run("ip", "link", "set", self._outer, "up" if is_connected else "down")

    def limit_rate(self, mbit_per_s: int) -> None:
        """Limit the speed of the link in both directions."""
        limit = ("root", "tbf", "rate", f"{mbit_per_s}mbit", "burst", "128kb", "latency", "20ms")
        run("tc", "qdisc", "replace", "dev", self._outer, *limit)
        run("tc", "-n", self.namespace, "qdisc", "replace", "dev", "eth0", *limit)

    def traffic(self) -> tuple[int, int]:
        """Return the bytes that the machine has received and sent, with the headers of packets."""
        outer = json.loads(run("ip", "-j", "-s", "link", "show", self._outer))[0]["stats64"]
        return outer["tx"]["bytes"], outer["rx"]["bytes"]

    def block_packets_from(self, addresses: Iterable[str]) -> None:
        """Drop all packets from these addresses, and accept those from all others."""
        sources = ", ".join(addresses)
        rules = "flush ruleset\n"
        if sources:
            rules += (
                "table ip prism {\n"
                "  chain input {\n"
                "    type filter hook input priority 0; policy accept;\n"
                f"    ip saddr {{ {sources} }} counter drop\n"
                "  }\n"
                "}\n"
            )
        run("ip", "netns", "exec", self.namespace, "nft", "-f", "-", stdin=rules)

    @property
    def dropped_packets(self) -> int:
        """Number of packets dropped since the last call of `block_packets_from`."""
        ruleset = run("ip", "netns", "exec", self.namespace, "nft", "list", "ruleset")
        return sum(int(count) for count in re.findall(r"counter packets (\d+)", ruleset))
