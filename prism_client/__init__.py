"""The Python SDK of Prism.

Example:
    from prism_client import Sandbox

    with Sandbox.create("python:3.12-slim") as sandbox:
        print(sandbox.exec("python3 -c 'print(6 * 7)'").stdout)

`Sandbox` and `Prism` are for ordinary code, `AsyncSandbox` and `AsyncPrism` for asyncio. The names
are loaded when they are first used, because prismctl should print its help fast.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from prism_client.aio.building.stage import BuildError as BuildError
    from prism_client.aio.copying import CopyError as CopyError
    from prism_client.aio.copying import CopyResult as CopyResult
    from prism_client.aio.exec import AsyncExec as AsyncExec
    from prism_client.aio.file_watch import AsyncFileWatch as AsyncFileWatch
    from prism_client.aio.files import AsyncFiles as AsyncFiles
    from prism_client.aio.grading import Submission as Submission
    from prism_client.aio.grading_links import SubmissionError as SubmissionError
    from prism_client.aio.histories import AsyncHistories as AsyncHistories
    from prism_client.aio.histories import AsyncStep as AsyncStep
    from prism_client.aio.history_models import HistoryInfo as HistoryInfo
    from prism_client.aio.history_models import HistoryList as HistoryList
    from prism_client.aio.history_models import StepReference as StepReference
    from prism_client.aio.models import ConnectionInfo as ConnectionInfo
    from prism_client.aio.models import ConnectionLog as ConnectionLog
    from prism_client.aio.models import ExecInfo as ExecInfo
    from prism_client.aio.models import FileEvent as FileEvent
    from prism_client.aio.models import FileInfo as FileInfo
    from prism_client.aio.models import ImageInfo as ImageInfo
    from prism_client.aio.models import ProtectionLag as ProtectionLag
    from prism_client.aio.models import RecordingInfo as RecordingInfo
    from prism_client.aio.models import RegionInfo as RegionInfo
    from prism_client.aio.models import SandboxEvent as SandboxEvent
    from prism_client.aio.models import SandboxInfo as SandboxInfo
    from prism_client.aio.models import SecretInfo as SecretInfo
    from prism_client.aio.models import SnapshotInfo as SnapshotInfo
    from prism_client.aio.models import VolumeInfo as VolumeInfo
    from prism_client.aio.models import WarmedImage as WarmedImage
    from prism_client.aio.options import SandboxOptions as SandboxOptions
    from prism_client.aio.prism import AsyncPrism as AsyncPrism
    from prism_client.aio.recordings import AsyncRecordings as AsyncRecordings
    from prism_client.aio.results import DataUnavailableError as DataUnavailableError
    from prism_client.aio.results import ExecError as ExecError
    from prism_client.aio.results import ExecTimeoutError as ExecTimeoutError
    from prism_client.aio.results import LeaseExpiredError as LeaseExpiredError
    from prism_client.aio.results import Output as Output
    from prism_client.aio.results import OutputLostError as OutputLostError
    from prism_client.aio.results import OutputTooLargeError as OutputTooLargeError
    from prism_client.aio.results import Result as Result
    from prism_client.aio.results import Usage as Usage
    from prism_client.aio.sandbox import AsyncSandbox as AsyncSandbox
    from prism_client.aio.secrets import AsyncSecrets as AsyncSecrets
    from prism_client.aio.snapshot_files import AsyncDiff as AsyncDiff
    from prism_client.aio.snapshot_files import AsyncSnapshot as AsyncSnapshot
    from prism_client.aio.snapshot_files import AsyncSnapshotFiles as AsyncSnapshotFiles
    from prism_client.aio.stored import AsyncImages as AsyncImages
    from prism_client.aio.stored import AsyncSnapshots as AsyncSnapshots
    from prism_client.aio.volumes import AsyncVolumes as AsyncVolumes
    from prism_client.compose.model import ComposeError as ComposeError
    from prism_client.errors import ClientError as ClientError
    from prism_client.errors import ClusterFaultError as ClusterFaultError
    from prism_client.errors import IncompleteListError as IncompleteListError
    from prism_client.errors import UnreachableError as UnreachableError
    from prism_client.sync.exec import Exec as Exec
    from prism_client.sync.file_watch import FileWatch as FileWatch
    from prism_client.sync.files import Files as Files
    from prism_client.sync.histories import Histories as Histories
    from prism_client.sync.histories import Step as Step
    from prism_client.sync.prism import Prism as Prism
    from prism_client.sync.recordings import Recordings as Recordings
    from prism_client.sync.sandbox import Sandbox as Sandbox
    from prism_client.sync.secrets import Secrets as Secrets
    from prism_client.sync.snapshot_files import Diff as Diff
    from prism_client.sync.snapshot_files import Snapshot as Snapshot
    from prism_client.sync.snapshot_files import SnapshotFiles as SnapshotFiles
    from prism_client.sync.stored import Images as Images
    from prism_client.sync.stored import Snapshots as Snapshots
    from prism_client.sync.volumes import Volumes as Volumes
    from prism_contract.errors import AlreadyExistsError as AlreadyExistsError
    from prism_contract.errors import InvalidArgumentError as InvalidArgumentError
    from prism_contract.errors import NoCapacityError as NoCapacityError
    from prism_contract.errors import NotFoundError as NotFoundError
    from prism_contract.errors import PermissionDeniedError as PermissionDeniedError
    from prism_contract.errors import PrismError as PrismError
    from prism_contract.errors import QuotaExceededError as QuotaExceededError
    from prism_contract.errors import RegionUnreachableError as RegionUnreachableError
    from prism_contract.errors import SandboxGoneError as SandboxGoneError
    from prism_contract.errors import SandboxRestoredError as SandboxRestoredError
    from prism_contract.errors import UnauthenticatedError as UnauthenticatedError
    from prism_contract.errors import WrongStateError as WrongStateError
    from prism_formats.dockerfile.parser import DockerfileError as DockerfileError

_MODULES = {
    "prism_client.aio.building.stage": "BuildError",
    "prism_client.aio.file_watch": "AsyncFileWatch",
    "prism_client.aio.files": "AsyncFiles",
    "prism_client.aio.models": (
        "ConnectionInfo ConnectionLog ExecInfo FileEvent FileInfo ImageInfo "
        "ProtectionLag RecordingInfo RegionInfo SandboxEvent SandboxInfo SecretInfo SnapshotInfo "
        "VolumeInfo WarmedImage"
    ),
    "prism_client.aio.results": (
        "DataUnavailableError ExecError ExecTimeoutError LeaseExpiredError Output "
        "OutputLostError OutputTooLargeError Result Usage"
    ),
    "prism_client.aio.grading": "Submission",
    "prism_client.aio.grading_links": "SubmissionError",
    "prism_client.aio.histories": "AsyncHistories AsyncStep",
    "prism_client.aio.history_models": "HistoryInfo HistoryList StepReference",
    "prism_client.sync.histories": "Histories Step",
    "prism_client.aio.options": "SandboxOptions",
    "prism_client.aio.prism": "AsyncPrism",
    "prism_client.aio.exec": "AsyncExec",
    "prism_client.aio.sandbox": "AsyncSandbox",
    "prism_client.aio.secrets": "AsyncSecrets",
    "prism_client.aio.snapshot_files": "AsyncDiff AsyncSnapshot AsyncSnapshotFiles",
    "prism_client.sync.snapshot_files": "Diff Snapshot SnapshotFiles",
    "prism_client.aio.stored": "AsyncImages AsyncSnapshots",
    "prism_client.aio.recordings": "AsyncRecordings",
    "prism_client.sync.recordings": "Recordings",
    "prism_client.aio.volumes": "AsyncVolumes",
    "prism_client.aio.copying": "CopyError CopyResult",
    "prism_client.sync.file_watch": "FileWatch",
    "prism_client.sync.files": "Files",
    "prism_client.sync.prism": "Prism",
    "prism_client.sync.exec": "Exec",
    "prism_client.sync.sandbox": "Sandbox",
    "prism_client.compose.model": "ComposeError",
    "prism_client.sync.secrets": "Secrets",
    "prism_client.sync.stored": "Images Snapshots",
    "prism_client.sync.volumes": "Volumes",
    "prism_client.errors": "ClientError ClusterFaultError IncompleteListError UnreachableError",
    "prism_formats.dockerfile.parser": "DockerfileError",
    "prism_contract.errors": (
        "AlreadyExistsError InvalidArgumentError NoCapacityError NotFoundError "
        "PermissionDeniedError PrismError QuotaExceededError RegionUnreachableError "
        "SandboxGoneError SandboxRestoredError UnauthenticatedError WrongStateError"
    ),
}
_MODULE_OF = {name: module for module, names in _MODULES.items() for name in names.split()}
__all__ = sorted(_MODULE_OF)


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(_MODULE_OF[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    """Return all names, including those not imported yet, for `dir()` and completion."""
    return sorted({*globals(), *__all__})
