"""Machines for tests that type commands as a user does. Needs root.

Each has a network namespace, a home directory, and an /etc/hosts with the names of all. Their
bridge is in a namespace too, so no packet can reach the real network.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from ipaddress import ip_interface
from pathlib import Path
from typing import Final

from tests.rigs.programs import environment, run_program
from tests.rigs.waiting import WAIT_S, wait_for

#: The IPv4 address of a machine, given its number.
IPV4: Final = "10.214.0.{}/24"
#: The IPv6 address of a machine, given its number.
IPV6: Final = "fd00:214::{}/64"


class Machine:
    """One machine. Commands run in its home directory, without any setting of Prism."""

    def __init__(self, home: Path, address: str, hosts: Path, stack: ExitStack) -> None:
        self.name = home.name
        self.home = home
        #: Its address in the first network.
        self.address = address
        self.log = home / "log"
        self._daemons: list[subprocess.Popen[bytes]] = []
        home.mkdir()
        self.pid = _hold_namespaces(stack, f"mount --bind {hosts} /etc/hosts")
        stack.callback(self._clear)
        self._environment = {k: v for k, v in environment().items() if not k.startswith("XDG_")}
        self._environment |= {
            "HOME": str(home),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }

    def _argv(self, *words: str) -> list[str]:
        return [
            "nsenter",
            f"--target={self.pid}",
            "--net",
            "--mount",
            f"--wdns={self.home}",
            *words,
        ]

    def start(self, line: str) -> subprocess.Popen[bytes]:
        """Start a daemon."""
        with self.log.open("ab") as log:
            self._daemons.append(
                subprocess.Popen(
                    self._argv("env", *shlex.split(line)),
                    env=self._environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            )
        return self._daemons[-1]

    def attempt(self, line: str, status: int | None) -> subprocess.CompletedProcess[str]:
        """Run a command that must end with this status; None accepts each."""
        command = self._argv("sh", "-c", line)
        return run_program(*command, status=status, env=self._environment, timeout_s=WAIT_S)

    def run(self, line: str) -> str:
        """Run a command that must succeed, and return its output."""
        return self.attempt(line, 0).stdout.strip()

    def wait_for_log(self, text: str) -> None:
        """Wait until a daemon has written a text."""
        wait_for(f"{self.name} logs {text!r}", lambda: text in self.log.read_text())

    def wait_ready(self, port: int = 9421) -> None:
        """Wait until a daemon is ready; by default the agent, which then has registered."""
        ask = f"curl --silent --fail --noproxy '*' http://127.0.0.1:{port}/readyz"
        wait_for(f"{self.name}:{port} is ready", lambda: not self.attempt(ask, None).returncode)

    def switch_off(self) -> None:
        """Let no packet in or out any more."""
        self.run("ip link set eth0 down")

    def stop(self) -> None:
        """Ask all daemons to end."""
        for each in self._daemons:
            each.terminate()

    def _clear(self) -> None:
        for each in self._daemons:
            try:
                each.wait(WAIT_S)
            finally:
                each.kill()
        for data in (self.home / "prism-data/agent", self.home / "prism-agent-data"):
            if any(data.glob("sandboxes/*")):
                self.run(f"prism-agent --purge --data-dir={data}")


def _hold_namespaces(stack: ExitStack, setup: str) -> int:
    """Start a process with new namespaces, which ends with this one. Return its pid."""
    script = f"{setup} && ip link set lo up && echo && exec cat"
    holder = stack.enter_context(
        subprocess.Popen(
            ("unshare", "--net", "--mount", "sh", "-c", script),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
    )
    assert holder.stdout is not None
    assert holder.stdout.readline(), "the namespaces cannot be created"
    return holder.pid


@contextmanager
def machines(
    directory: Path, names: Sequence[str], networks: Sequence[str] = (IPV4,)
) -> Iterator[list[Machine]]:
    """Yield machines that have an address in each network. If the block fails, print their logs."""
    addresses = [
        (name, ip_interface(network.format(number)))
        for number, name in enumerate(names, start=1)
        for network in networks
    ]
    with ExitStack() as stack:
        bridge = _hold_namespaces(stack, "ip link add br0 up type bridge")
        made = []
        for number, name in enumerate(names):
            # As on Debian, a machine finds its own name on loopback.
            known = [(host, str(address.ip)) for host, address in addresses if host != name]
            known += [(name, "127.0.1.1"), ("localhost", "127.0.0.1")]
            hosts = directory / f"{name}.hosts"
            hosts.write_text("".join(f"{address} {host}\n" for host, address in known))
            first = next(str(address.ip) for host, address in addresses if host == name)
            made.append(new := Machine(directory / name, first, hosts, stack))
            link = f"ip link add v{number} up master br0 type veth peer eth0 netns {new.pid}"
            subprocess.run(("nsenter", f"--target={bridge}", "--net", *link.split()), check=True)
            for own in (address for host, address in addresses if host == name):
                # Without `nodad`, an IPv6 address is unusable for a second.
                new.run(f"ip address add {own} dev eth0 {'nodad' if own.version == 6 else ''}")
            new.run("ip link set eth0 up")
        try:
            yield made
        except BaseException:
            for each in made:
                if each.log.exists():
                    print(f"── {each.name} ──\n{each.log.read_text()[-6000:]}", file=sys.stderr)
            raise
        finally:
            for each in made:
                each.stop()
