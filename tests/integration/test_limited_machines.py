"""On a machine that forbids something, Prism takes what is left, or says what to change.

Namespaces imitate the machines. `make systems` has those that need systemd or another kernel.
"""

import json
import runpy
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from prism_client import ExecTimeoutError, Prism
from tests import needs
from tests.rigs.agent import unprivileged
from tests.rigs.gateway import GatewayClient
from tests.rigs.prismctl_up import LocalDaemons
from tests.rigs.programs import ROOT, environment, run_program

pytestmark = [needs.root, unprivileged.second_user]

_BIN = Path(sys.executable).parent
#: Runs a command with the capabilities of a default Docker container.
_AS_IN_DOCKER = (
    "setpriv --inh-caps=-all --bounding-set=-all,+chown,+dac_override,+fowner,+fsetid,+kill,"
    "+setgid,+setuid,+setpcap,+net_bind_service,+net_raw,+sys_chroot,+mknod,+audit_write,+setfcap"
)
#: Runs a shell script with its own mounts, and without cgroups.
_SHELL = ("unshare", "--mount", "sh", "-ec")
_NO_CGROUPS = "umount -l /sys/fs/cgroup"
_TOKENS = ".config/prism/control-nodes"


@pytest.fixture(scope="module")
def home() -> Iterator[Path]:
    """The home directory of the user who calls sudo."""
    with unprivileged.home() as found:
        found.chmod(0o711)
        yield found


@pytest.fixture(scope="module")
def daemons(home: Path) -> Iterator[LocalDaemons]:
    """The result of `sudo prismctl up` in a container without CAP_SYS_ADMIN."""
    uid = str(unprivileged.UID)
    account = f"user:x:{uid}:{uid}::{home}:/bin/sh\n"
    (home / "passwd").write_text(Path("/etc/passwd").read_text() + account)
    script = f'{_NO_CGROUPS}; mount --bind {home}/passwd /etc/passwd; {_AS_IN_DOCKER} "$@"'
    prefix = (*_SHELL, script, "sh")
    with LocalDaemons(home / "run", prefix=prefix, SUDO_UID=uid, SUDO_GID=uid) as started:
        yield started
    assert sorted(each.name for each in home.rglob("*")) == [".config", "passwd"]


@pytest.fixture(scope="module")
def token(home: Path, daemons: LocalDaemons) -> str:
    return str(json.loads((home / _TOKENS / f"127.0.0.1-{daemons.base + 10}").read_text())["token"])


@pytest.fixture(scope="module")
def prism(daemons: LocalDaemons, token: str) -> Iterator[Prism]:
    with Prism(daemons.api, token=token) as client:
        yield client


@pytest.fixture
def gateway(daemons: LocalDaemons, token: str) -> GatewayClient:
    client = GatewayClient(daemons.gateway)
    client.headers = {"Authorization": f"Bearer {token}", "X-API-Key": token}
    return client


def test_up_names_what_is_missing(daemons: LocalDaemons) -> None:
    assert "Missing here: limits for memory and CPU" in daemons.output
    assert "docker run --privileged" in daemons.output


@pytest.mark.usefixtures("daemons")
def test_only_the_user_of_sudo_gets_the_tokens(home: Path) -> None:
    files = [each.stat() for each in (home / _TOKENS).iterdir()]
    assert [(it.st_uid, it.st_mode & 0o777) for it in files] == [(unprivileged.UID, 0o600)] * 3


def test_root_of_a_sandbox_is_not_root_of_the_container(prism: Prism) -> None:
    with prism.create() as sandbox:
        assert sandbox.exec("id -u; stat -c %u /usr/bin/env").stdout == "0\n65534\n"


def test_rollouts_and_run_code_work_without_cgroups(prism: Prism, gateway: GatewayClient) -> None:
    score = runpy.run_path(str(ROOT / "docs/examples/training/rewards.py"))["score"]
    assert score(prism, "print(6 * 7)", "42", "task") == 1
    assert gateway.run_code("bash", "echo 42")["run_result"]["stdout"] == "42\n"


def test_cpu_time_counts_running_and_ended_processes_without_cgroups(prism: Prism) -> None:
    burn = "python3 -c 'import time\nwhile time.process_time() < 0.2: pass'"
    with prism.create() as sandbox:
        for command in ("while :; do :; done", f"{burn}; {burn}; {burn}"):
            with pytest.raises(ExecTimeoutError, match="cpu_time"):
                sandbox.exec(command, user="nobody", cpu_time=0.4, timeout=30)
        assert sandbox.exec("sleep 0.5", cpu_time=0.4).exit_code == 0


def test_a_pause_without_cgroups_is_refused_and_keeps_the_timeout(gateway: GatewayClient) -> None:
    request = gateway.request
    created = request("POST", "/e2b/sandboxes", {"templateID": "base", "timeout": 300})
    path = f"/e2b/sandboxes/{created.json['sandboxID']}"
    refused = request("POST", f"{path}/pause", {})
    assert refused.status == 501
    assert "delegated cgroup" in refused.json["message"]
    end = datetime.fromisoformat(request("GET", path).json["endAt"])
    assert end < datetime.now(UTC) + timedelta(minutes=10)


@pytest.mark.parametrize(
    ("prefix", "remedy"),
    [
        ("mount --bind -o noexec data data;", "mount -o remount,bind,exec"),
        (f"mount --bind -o ro /proc/sys /proc/sys; {_AS_IN_DOCKER}", "systempaths=unconfined"),
        (
            "mkdir l u w; mount -t overlay -o lowerdir=l,upperdir=u,workdir=w overlay data;"
            + _AS_IN_DOCKER,
            "docker run -v",
        ),
        (
            "unshare -Ur sh -c 'echo 0 >/proc/sys/user/max_user_namespaces; exec \"$@\"' - "
            + _AS_IN_DOCKER,
            "sysctl -w user.max_user_namespaces=",
        ),
        (f"chown 1 .; {_AS_IN_DOCKER}", "run prism-agent as that user"),
    ],
    ids=["noexec", "covered /proc", "overlay", "no user namespaces", "private directory"],
)
def test_an_agent_that_cannot_isolate_says_what_to_change(
    tmp_path: Path, prefix: str, remedy: str
) -> None:
    (tmp_path / "data").mkdir()
    flags = "--data-dir=data --control=127.0.0.1:1 --listen=127.0.0.1:0 --metrics=127.0.0.1:0"
    script = f"{_NO_CGROUPS}; {prefix} timeout 50 {_BIN}/prism-agent {flags}"
    done = run_program(*_SHELL, script, cwd=tmp_path, env=environment(), status=1)
    assert remedy in done.stderr.splitlines()[-1]
