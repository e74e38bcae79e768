"""Calls a provider as the cluster does, and checks what a new machine gets."""

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import yaml

from tests.rigs.programs import checked, run_program

TLS = {"ca": "the authority\n", "cert": "a certificate\n", "key": "a key\n"}
_OTHERS = ({"cluster": "cl-2"}, {"group": "other"})


class Provider:
    """A provider, as a program."""

    def __init__(self, name: str, options: Mapping[str, str]) -> None:
        self._name = name
        self._options = options

    def _call(self, command: str, *names: str, **given: Any) -> subprocess.CompletedProcess[str]:
        everything = {
            "cluster": "cl-1",
            "group": "cpu",
            "options": self._options,
            "names": names,
            "control": ["node1:8008", "node2:8008"],
            **given,
        }
        program = (sys.executable, "-m", f"prism_control.scaling.providers.{self._name}", command)
        return run_program(*program, text=json.dumps(everything), status=None)

    def succeed(self, command: str, *names: str, **given: Any) -> list[str]:
        """Return the lines that it has printed, sorted."""
        result = checked(self._call(command, *names, **given))
        assert result.stderr == ""
        return sorted(filter(None, result.stdout.splitlines()))

    def fail(self, command: str, *names: str, **given: Any) -> str:
        """Return the sentence with which it failed."""
        result = checked(self._call(command, *names, **given), 1)
        assert result.stdout == ""
        assert result.stderr.count("\n") == 1, result.stderr
        return result.stderr.strip()

    def check_life_of_machines(self, others: Sequence[Mapping[str, str]] = _OTHERS) -> None:
        """Check that machines start once, and exist until they are stopped. `cpu-3` remains.

        Args:
            others: Groups and clusters that must neither see nor stop these machines.
        """
        self.succeed("start", "cpu-1", "cpu-2")
        self.succeed("start", "cpu-2", "cpu-3")
        for other in others:
            self.succeed("stop", "cpu-1", **other)
            assert self.succeed("list", **other) == []
        assert self.succeed("list") == ["cpu-1", "cpu-2", "cpu-3"]
        self.succeed("stop", "cpu-1", "cpu-2", "cpu-9")
        self.succeed("stop", "cpu-1")
        assert self.succeed("list") == ["cpu-3"]


def check_user_data(text: str, name: str, zone: str) -> None:
    """Check that a machine gets the settings of its agent, and hides its metadata."""
    assert text.startswith("#cloud-config\n")
    content = yaml.safe_load(text)
    assert content["runcmd"][-1] == "systemctl enable --now prism-agent"
    assert content["runcmd"][1] == f'echo "PRISM_ZONE={zone}" >>/etc/prism/prism-agent.env'
    files = {each["path"]: each["content"] for each in content["write_files"]}
    assert {each["permissions"] for each in content["write_files"]} == {"0600"}
    assert files.pop("/etc/prism/prism-agent.env").split() == [
        f"PRISM_NAME={name}",
        "PRISM_CONTROL=node1:8008,node2:8008",
        "PRISM_LISTEN=0.0.0.0:7117",
        "PRISM_DIRECT_PORT=7118",
        "PRISM_TLS_CA=/etc/prism/tls/ca.pem",
        "PRISM_TLS_CERT=/etc/prism/tls/cert.pem",
        "PRISM_TLS_KEY=/etc/prism/tls/key.pem",
    ]
    unit = files.pop("/etc/systemd/system/prism-agent.service.d/cloud.conf")
    assert unit.endswith("ExecStartPre=+/usr/sbin/nft -f /etc/prism/metadata.nft\n")
    assert "169.254.169.254, 168.63.129.16" in files.pop("/etc/prism/metadata.nft")
    assert files == {f"/etc/prism/tls/{kind}.pem": text for kind, text in TLS.items()}
