"""`prism-agent --stop` and `--purge`: end the sandboxes that a stopped agent has left running."""

import asyncio
import logging
import os
from pathlib import Path
from typing import Final

from prometheus_client import CollectorRegistry

from prism_agent import limits
from prism_agent.data.disks.freeze import thaw_disks
from prism_agent.guest.supervisor.processes import find_supervisors
from prism_agent.linux import cgroup_discovery, user_namespace, zram
from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.mounts import unmount_below
from prism_agent.metrics import AgentMetrics
from prism_agent.reconciler.core import Reconciler
from prism_agent.runtime import registry
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.file_remover import remove_tree
from prism_agent.storage.journal import Journal, is_safe_id
from prism_contract.errors import StartupError
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: The fixed part of the time for all deletes.
_TIMEOUT_S: Final = 60.0
#: Each sandbox adds this much to that time.
_SANDBOX_S: Final = 0.5


async def purge(data_dir: Path, *, keeps_files: bool = False) -> None:
    """Remove the processes, cgroups, networks and mounts of all sandboxes.

    The node keeps its identity.

    Args:
        data_dir: The agent's data directory.
        keeps_files: Only stop the sandboxes. Otherwise their files are deleted too.

    Raises:
        StartupError: An agent is using the data directory, or something cannot be removed.
    """
    if not os.path.isdir(data_dir):  # noqa: ASYNC240  # nothing else runs yet
        return
    data = DataDirectory(data_dir)
    try:
        cgroups, _ = cgroup_discovery.find_on_this_machine(data.state.node_id)
        # Thaw first: the processes of a sandbox cannot be killed while its disk is frozen.
        thaw_disks(data.frozen)
        journal = Journal(data.sandboxes)
        known = registry.known_runtimes(data, journal, cgroups)
        sandboxes = SandboxManager(
            journal,
            {},
            known,
            Reconciler(limits.STARTS_MAX_DEFAULT, data.state.term),
            ReportQueue(),
            AgentMetrics(CollectorRegistry()),
        )
        await sandboxes.adopt(keeps_disks=keeps_files)
        if keeps_files:
            has_ended = await _stop_all(sandboxes, cgroups)
        else:
            has_ended = await _delete_all(sandboxes, journal)
        for runtime in known.values():
            await runtime.close()
        # The steps above only log some errors. After a purge no later process would retry, so look
        # for leftovers here.
        leftovers = [] if keeps_files else list(filter(is_safe_id, os.listdir(journal.path)))
        leftovers += cgroups.names() if cgroups is not None else ()
        leftovers += [tag for _, tag in find_supervisors(f"{data.state.node_id}/")]
        if cgroups is not None and cgroups.close():
            zram.remove_swap()
        journal.close()
        if leftovers or not has_ended:
            flag, verb = ("--stop", "stopped") if keeps_files else ("--purge", "removed")
            raise StartupError(
                f"{flag}: some sandboxes could not be {verb}; see the log, then try again"
            )
        # A killed agent can leave mounts that belong to no sandbox.
        unmount_below(data.path)
        if user_namespace.is_inside() and not keeps_files:
            # These files belong to users of sandboxes, so the agent's user could not delete them
            # later.
            for name in ("store/unpacked", "store/tmp", "image"):
                remove_tree(data.path / name)
    finally:
        data.close()


async def _stop_all(sandboxes: SandboxManager, cgroups: Cgroups | None) -> bool:
    """Return whether the processes of all sandboxes have ended."""
    try:
        await sandboxes.end_processes()
        if cgroups is not None:
            # A start creates them again, as after a reboot.
            for name in cgroups.names():
                await run_in_thread(cgroups.remove, name)
    except OSError as error:
        logger.warning("cannot stop a sandbox", extra={"error": str(error)})
        return False
    return True


async def _delete_all(sandboxes: SandboxManager, journal: Journal) -> bool:
    """Return whether all sandboxes were deleted in time."""
    count = len(os.listdir(journal.path))
    async with asyncio.TaskGroup() as group:
        group.create_task(sandboxes.run())
        await sandboxes.started.wait()
        all_deleted = await sandboxes.delete_all(_TIMEOUT_S + count * _SANDBOX_S)
        sandboxes.close()
    return all_deleted
