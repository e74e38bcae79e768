"""A real Slurm with one machine, for tests: its daemons listen only on 127.0.0.1."""

import os
import secrets
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from tests.rigs.ports import free_port
from tests.rigs.programs import run_program
from tests.rigs.waiting import wait_for

PROGRAMS: Final = ("munged", "slurmctld", "slurmd", "sbatch")
_CONFIGURATION: Final = """\
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={control_port}
SlurmdPort={node_port}
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
SlurmUser=root
AuthInfo=socket={directory}/munge.socket
StateSaveLocation={directory}/state
SlurmdSpoolDir={directory}/spool
SlurmctldPidFile={directory}/slurmctld.pid
SlurmdPidFile={directory}/slurmd.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0
NodeName=one NodeHostname={host} NodeAddr=127.0.0.1 CPUs=16 State=UNKNOWN
PartitionName=long Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""


def run(*command: str) -> str:
    """Run a command of Slurm, and return its output."""
    return run_program(*command, timeout_s=60).stdout


@contextmanager
def slurm(directory: Path) -> Iterator[Path]:
    """Run Slurm for the block. Yields the file for SLURM_CONF, which must be set in the block."""
    for name in ("state", "spool"):
        (directory / name).mkdir(parents=True)
    key = directory / "munge.key"
    configuration = directory / "slurm.conf"
    key.touch(0o600)
    key.write_bytes(secrets.token_bytes(128))
    configuration.write_text(
        _CONFIGURATION.format(
            host=socket.gethostname().partition(".")[0],
            directory=directory,
            control_port=free_port(),
            node_port=free_port(),
        )
    )
    munge = (
        "munged",
        "--foreground",
        "--force",
        f"--key-file={key}",
        *(
            f"--{name}={directory}/munge.{name.removesuffix('-file')}"
            for name in ("socket", "pid-file", "log-file", "seed-file")
        ),
    )
    environment = {
        **os.environ,
        "SLURM_CONF": str(configuration),
        "PATH": f"{os.environ['PATH']}:/usr/sbin",
    }
    with ExitStack() as stack:
        for command in (munge, ("slurmctld", "-D"), ("slurmd", "-D", "-N", "one")):
            log = stack.enter_context((directory / f"{command[0]}.log").open("wb"))
            process = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
            stack.callback(process.wait, 60)
            stack.callback(process.terminate)
            if command is munge:
                wait_for("munge", (directory / "munge.socket").exists)
        try:
            yield configuration
        finally:  # a job would outlive the daemons
            settings = {"env": environment, "check": True, "timeout": 60}
            subprocess.run(["scancel", "--me"], **settings)
            wait_for(
                "the end of all jobs",
                lambda: (
                    not subprocess.run(["squeue", "-h"], capture_output=True, **settings).stdout
                ),
            )
