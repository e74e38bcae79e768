"""The provider for Slurm, with programs that stand in for those of Slurm."""

import contextlib
import io
import json
import os
import pwd
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final
from unittest.mock import Mock

import pytest

from prism_agent.main import command
from prism_control.scaling.agent_job import AGENT_FLAGS
from prism_control.scaling.providers import slurm
from tests.rigs.node_provider import Provider

#: The queue is a directory with a file for each job: its state, time left, name and comment.
SBATCH: Final = """
for each; do
    echo "$each" >>$ROOT/flags
    case $each in
    --job-name=*) name=${each#*=} ;;
    --comment=*) comment=${each#*=} ;;
    --partition=full) echo "invalid partition specified: full" >&2; exit 1 ;;
    esac
done
number=$(ls $ROOT/jobs | wc -l)
echo "PENDING 1-00:00:00 $name $comment" >$ROOT/jobs/$number
cat >$ROOT/$name.sh
"""
SQUEUE: Final = (
    'cd $ROOT/jobs; for each in *; do [ ! -f "$each" ] || echo "$each $(cat $each)"; done'
)
SCANCEL: Final = 'shift; cd $ROOT/jobs; rm "$@"'
#: Writes a line when it is ready.
AGENT: Final = """
[ "$2" != --purge ] || exec test ! -e $ROOT/stuck
printf '%s\\n' "$@" >$ROOT/arguments
for each; do
    case $each in --tls-key=*) key=${each#*=} ;; esac
done
stat -c %a "$key" >$ROOT/mode
cat "$key" >$ROOT/key
trap 'touch $ROOT/left; exit' TERM
echo ready
while :; do sleep 0.01; done
"""
provider = Provider("slurm", {"partition": "long", "cpus_per_task": "4", "exclusive": ""})


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "jobs").mkdir()
    programs = {"sbatch": SBATCH, "squeue": SQUEUE, "scancel": SCANCEL, "prism-agent": AGENT}
    programs |= {"hostname": "echo worker1", "getent": "echo 192.0.2.1 STREAM $2"}
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\nROOT={tmp_path}\n{script}")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    return tmp_path


def test_each_node_is_a_job_that_is_ending_near_its_time_limit(root: Path) -> None:
    (root / "jobs" / "mine").write_text("RUNNING 1:00:00 cpu-1 my own job")
    provider.check_life_of_machines(others=[{"group": "other"}])
    flags = set((root / "flags").read_text().split())
    assert {"--partition=long", "--cpus-per-task=4", "--exclusive"} <= flags
    for number, left in enumerate(("1-00:00:00", "1:00:00", "10:00", "9:59", "UNLIMITED")):
        (root / "jobs" / f"hpc{number}").write_text(f"RUNNING {left} hpc-{number} prism:hpc")
    listed = provider.succeed("list", group="hpc")
    assert listed == ["hpc-0", "hpc-1", "hpc-2", "hpc-3 ending", "hpc-4"]


def run_until_sigterm(script: Path, directory: Path, status: int = 0) -> Path:
    """Run a job, end it when its agent is ready, and return the directory that it had made."""
    with subprocess.Popen(
        ["sh", script], cwd=script.parent, stdout=subprocess.PIPE, start_new_session=True
    ) as job:
        try:
            assert job.stdout is not None
            assert job.stdout.readline() == b"ready\n"
            (data,) = directory.iterdir()
            job.terminate()
            assert job.wait(30) == status
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)
    return data


def test_a_job_runs_an_agent_and_removes_its_data_after_sigterm(root: Path) -> None:
    directory = root / "da ta'$(touch bad)"
    directory.mkdir()
    label = f"a=b c';touch {root}/bad;$(touch {root}/bad)\n#SBATCH --uid=0"
    key = "-----'$(id)'\nkey %s\\n"
    options = {"directory": str(directory), "label": label}
    provider.succeed("start", "hpc-1", options=options, tls={"hpc-1": {"key": key}})
    data = run_until_sigterm(root / "hpc-1.sh", directory)
    assert (root / "left").exists()
    assert list(directory.iterdir()) == []
    arguments = (root / "arguments").read_text()
    assert f"--label={label}\n" in arguments
    assert "--name=hpc-1\n--control=node1:8008,node2:8008\n--on-exit=delete\n" in arguments
    assert f"--data-dir={data}\n" in arguments
    assert "--listen=worker1:0\n" in arguments
    assert (root / "mode").read_text() == "600\n"
    assert (root / "key").read_text() == key
    assert not (root / "bad").exists()


def test_a_job_keeps_the_records_of_sandboxes_that_it_cannot_remove(root: Path) -> None:
    (directory := root / "data").mkdir()
    (root / "stuck").touch()
    options = {"directory": str(directory)}
    provider.succeed("start", "hpc-1", options=options, tls={"hpc-1": {"key": "secret"}})
    assert list(run_until_sigterm(root / "hpc-1.sh", directory, status=1).iterdir()) == []


def test_what_cannot_be_started_says_why(root: Path) -> None:
    assert "invalid partition" in provider.fail("start", "cpu-1", options={"partition": "full"})
    for option in ("wrap", "nodelist", "network_volumes", "agent"):
        assert "there is no option" in provider.fail("start", "cpu-1", options={option: "/etc"})
    assert list((root / "jobs").iterdir()) == []


def test_the_agent_has_each_flag_that_an_option_can_set() -> None:
    known = {flag for each in command.params for flag in each.opts}
    assert {f"--{each}" for each in AGENT_FLAGS} <= known


def test_jobs_are_listed_with_each_flag_of_their_state_and_in_hidden_partitions(root: Path) -> None:
    (root / "squeue").write_text(
        "#!/bin/sh\n"
        'case "$*" in *--states*) ;; *) echo 1 STOPPED 1:00:00 hpc-1 prism:hpc ;; esac\n'
        'case "$*" in *--all*) echo 2 RUNNING 1:00:00 hpc-2 prism:hpc ;; esac\n'
    )
    assert provider.succeed("list", group="hpc") == ["hpc-1", "hpc-2"]


def test_the_oldest_waiting_job_says_why_it_waits(root: Path) -> None:
    for number, line in (
        (8, "RUNNING 1:00:00 hpc-1 prism:hpc|None"),
        (9, "PENDING 1:00:00 hpc-2 prism:hpc|ReqNodeNotAvail, UnavailableNodes:one"),
        (10, "PENDING 1:00:00 hpc-3 prism:hpc|Priority"),
    ):
        (root / "jobs" / str(number)).write_text(line)
    why, *names = provider.succeed("list", group="hpc")
    assert why.endswith("job 9 waits in the queue of Slurm (ReqNodeNotAvail, UnavailableNodes:one)")
    assert names == ["hpc-1", "hpc-2", "hpc-3"]


def test_the_user_s_settings_for_squeue_do_not_list_ended_jobs(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SQUEUE_STATES", "all")
    (root / "squeue").write_text(
        '#!/bin/sh\n[ -z "$SQUEUE_STATES" ] || echo 1 CANCELLED 1:00:00 hpc-1 prism:hpc\n'
    )
    assert provider.succeed("list", group="hpc") == []


@pytest.mark.parametrize(
    ("shell", "export"),
    [("/bin/bash", "NONE"), ("/usr/sbin/nologin", "NIL"), ("/bin/false", "NIL")],
)
def test_slurm_logs_in_only_as_a_user_who_has_a_shell(
    root: Path, monkeypatch: pytest.MonkeyPatch, shell: str, export: str
) -> None:
    given = {"group": "hpc", "options": {}, "names": ["hpc-1"], "control": ["node1:8008"]}
    monkeypatch.setattr(pwd, "getpwuid", lambda _: Mock(pw_shell=shell))
    monkeypatch.setattr(sys, "argv", ["slurm", "start"])
    monkeypatch.setattr(sys, "stdin", io.StringIO(json.dumps(given)))
    slurm.main()
    assert f"--export={export}" in (root / "flags").read_text().split()


@pytest.mark.parametrize("address", ["127.0.1.1", "::1"])
def test_an_agent_does_not_listen_on_a_host_name_that_means_loopback(
    root: Path, address: str
) -> None:
    (root / "getent").write_text(f"#!/bin/sh\necho {address} STREAM $2")
    (root / "python3").symlink_to(sys.executable)
    (directory := root / "data").mkdir()
    given = {"control": ["127.0.0.1:8008"], "tls": {"hpc-1": {"key": "secret"}}}
    provider.succeed("start", "hpc-1", options={"directory": str(directory)}, **given)
    run_until_sigterm(root / "hpc-1.sh", directory)
    # The address from which it reaches this control node.
    assert "--listen=127.0.0.1:0\n" in (root / "arguments").read_text()
