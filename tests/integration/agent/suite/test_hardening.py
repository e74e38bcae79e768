"""A read-only root, tmpfs mounts, dropped capabilities, ulimits and extra hosts."""

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_client.aio.options import SandboxOptions, make_request
from prism_contract.limits import OPEN_FILES_MAX
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.rigs.agent import file_calls
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import FAILED, failure, kill_and_restart
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = [SHARED_LOOP, needs.capabilities(Capability.HARDENING)]

READ_ONLY = "Read-only file system"
#: Prints the result of PR_GET_NO_NEW_PRIVS, which gVisor does not show in /proc.
NO_NEW_PRIVILEGES = "python3 -c 'import ctypes; print(ctypes.CDLL(None).prctl(39, 0, 0, 0, 0))'"


def spec(options: SandboxOptions) -> sandbox_pb2.SandboxSpec:
    return make_request("host", options).spec


async def test_each_option_holds_after_restarts_of_the_agent_and_of_the_sandbox(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    options: SandboxOptions = {
        "read_only": True,
        "tmpfs": ["/tmp:size=2m", "/scratch:exec,mode=750,uid=7,gid=8", "/var:ro"],
        "mounts": ["/data"],
        "cap_drop": ["ALL"],
        "cap_add": ["DAC_OVERRIDE", "KILL"],
        "no_new_privileges": True,
        "ulimits": ["nofile=77:99", "core=0", "fsize=-1"],
        "shm_size": "3Mi",
        "extra_hosts": ["db.test:127.0.0.7"],
        "hostname": "Front.test",
    }
    size = "stat -fc '%b * %S' {} | xargs -I_ sh -c 'echo $((_))'"
    expected = {
        "grep -E 'Cap(Eff|Bnd)' /proc/self/status | cut -f2 | uniq": "0000000000000022",
        "touch /data/file; chown 5 /data/file 2>/dev/null || echo refused": "refused",
        NO_NEW_PRIVILEGES: "1",
        "ulimit -Sn; ulimit -Hn; ulimit -c": "77\n99\n0",
        size.format("/dev/shm"): str(3 << 20),
        "head -c 3000000 /dev/zero 2>/dev/null >/tmp/big; wc -c </tmp/big; rm /tmp/big": "2097152",
        "cp /bin/true /tmp/program; /tmp/program 2>/dev/null; echo $?; rm /tmp/program": "126",
        "cp /bin/true /scratch/program; /scratch/program; echo $?": "0",
        "stat -c '%a %u %g' /scratch /tmp; ls /var": "750 7 8\n1777 0 0",
        "grep db.test /etc/hosts": "127.0.0.7\tdb.test",
        "(hostname; hostname -f; cat /etc/hostname) | uniq": "Front.test",
    }

    async def check() -> None:
        assert {it: await agent.sh("hard", it) for it in expected} == expected
        for path in ("/new", "/etc/hosts", "/usr/new", "/workspace/new", "/var/new"):
            assert READ_ONLY in await agent.sh("hard", f"echo > {path}")
        refused = await failure(file_calls.write(agent, "hard", "/etc/new", b""))
        assert "read-only" in refused.message.lower()

    await control_plane.create("hard", spec=spec(options))
    await agent.run("hard", [], session="main", command="cd /data")
    assert (await agent.run("hard", [], session="main", command="pwd")).stdout == b"/data\n"
    await check()
    await kill_and_restart(agent, control_plane)
    await check()
    await control_plane.halt("hard")
    await control_plane.start_again("hard")
    assert await agent.sh("hard", "ls /tmp /data") == "/data:\nfile\n\n/tmp:"
    await check()


async def test_a_sealed_root_is_read_only_from_the_second_start(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    await control_plane.create("sealed", spec=spec({"read_only": "seal"}))
    await file_calls.write(agent, "sealed", "/etc/given", b"given")
    await control_plane.halt("sealed")
    await control_plane.start_again("sealed")
    await agent.sh("sealed", "mount -o remount,rw /")
    assert READ_ONLY in await agent.sh("sealed", "echo > /etc/given")
    assert await agent.sh("sealed", "cat /etc/given") == "given"


@pytest.mark.parametrize("read_only", [False, True])
async def test_a_tmpfs_at_the_link_to_run_does_not_hide_the_directory_of_the_agent(
    control_plane: FakeControlPlane, agent: AgentProcess, read_only: bool
) -> None:
    await control_plane.create("web", spec=spec({"read_only": read_only, "tmpfs": ["/var/run"]}))
    await file_calls.write(agent, "web", "/run/prism/given", b"given")
    assert await agent.sh("web", "echo 1 > /var/run/a; cat /run/a /run/prism/given") == "1\ngiven"


async def test_a_limit_that_may_be_lower_gives_all_that_the_sandbox_can_have(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    most = spec({"ulimits": ["nofile=1048576"]})
    most.ulimits[0].or_less = True
    await control_plane.create("files", spec=most)
    assert await agent.sh("files", "ulimit -Sn") == await agent.sh(sandbox, "ulimit -Hn")


async def test_a_high_limit_of_open_files_is_not_capped(
    control_plane: FakeControlPlane, agent: AgentProcess, sandbox: str
) -> None:
    most = await agent.sh(sandbox, "ulimit -Hn")
    await control_plane.create("most", spec=spec({"ulimits": [f"nofile={most}"]}))
    assert await agent.sh("most", "ulimit -Sn") == most
    if int(most) < OPEN_FILES_MAX:  # the control plane refuses more
        control_plane.assign("more", spec=spec({"ulimits": [f"nofile={int(most) + 1}"]}))
        report = await control_plane.wait_for("more", FAILED)
        assert f"ulimits: nofile can be at most {most}" in report.message


async def test_a_limit_of_processes_above_that_of_the_sandbox_is_set(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    many = spec({"ulimits": ["nproc=300:400"], "processes": 200})
    await control_plane.create("many", spec=many)
    plain = spec({"processes": 200})
    await control_plane.create("plain", spec=plain)
    # Without a cgroup, this ulimit is all that enforces the limit of the sandbox.
    own = await agent.sh("plain", "bash -c 'ulimit -Hu'")
    expected = [own, own] if own in ("199", "200") else ["300", "400"]
    assert (await agent.sh("many", "bash -c 'ulimit -Su; ulimit -Hu'")).split() == expected


async def test_the_start_fails_if_a_mount_would_hide_extra_hosts(
    control_plane: FakeControlPlane,
) -> None:
    control_plane.assign("hidden", spec=spec({"mounts": ["/etc"], "extra_hosts": ["a:127.0.0.7"]}))
    report = await control_plane.wait_for("hidden", FAILED)
    assert "the mount at /etc would hide" in report.message


async def test_a_ulimit_is_applied_or_the_start_fails(
    capabilities: set[Capability], control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    real_time = spec({"ulimits": ["rtprio=99"]})
    if Capability.PRIVILEGED in capabilities:  # the limit is one of its own kernel
        await control_plane.create("high", spec=real_time)
        assert await agent.sh("high", "ulimit -r") == "99"
        return
    control_plane.assign("high", spec=real_time)
    report = await control_plane.wait_for("high", FAILED)
    assert "ulimits: rtprio can be at most" in report.message
