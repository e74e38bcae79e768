"""Keeps the format of a control node's data directory equal to the cluster's command version.

The format does not rise at the start of a new release, because each control node can go back until
the last one is upgraded. If the file lags, an older release still stops at `RaiseVersion`.
"""

import asyncio
import logging
from pathlib import Path
from typing import Final

from prism_contract.threads import run_in_thread
from prism_control.driver.replica import Replica
from prism_control.state.commands import VERSION
from prism_daemon_base.format_file import check_format, write_format

logger = logging.getLogger(__name__)

#: Pause after a failed write, such as on a full disk.
_RETRY_S: Final = 10.0


async def follow_command_version(directory: Path, replica: Replica) -> None:
    """Store each new command version as the format, until it is that of this release."""
    stored = await run_in_thread(check_format, directory, VERSION)
    while stored < VERSION:
        version = replica.machine.command_version
        if version <= stored:
            await replica.version_changed.wait()
            continue
        try:
            await run_in_thread(write_format, directory, version)
            stored = version
        except OSError as error:
            logger.warning("cannot store the format of %s: %s", directory, error.strerror)
            await asyncio.sleep(_RETRY_S)
