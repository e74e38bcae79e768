"""Says what a recovery could not hide, in words for the model or the person in the sandbox."""

from collections.abc import Iterable
from typing import Final

from prism.agent.v1 import calls_pb2 as pb

from prism_agent.data.logs.calls import CALLS_NAMED_MAX
from prism_agent.reconciler.model import WantedSandbox
from prism_contract.errors import SandboxRestoredError
from prism_daemon_base.programs import MORE

_OBSTACLES: Final = {
    pb.OBSTACLE_UNSPECIFIED: "was interrupted, and its changes are undone: run it again",
    pb.OBSTACLE_BACKGROUND: "no longer runs: start it again if you need it",
    pb.OBSTACLE_TERMINAL: "has lost its terminal, and its latest changes to files: open a new one",
    pb.OBSTACLE_NETWORK: (
        "was interrupted, and may have changed something over the network: check that before you "
        "run it again"
    ),
    pb.OBSTACLE_OVERLAP: (
        "was interrupted, and the files may have a part of its changes: check them before you run "
        "it again"
    ),
    pb.OBSTACLE_GAP: "has run, but its changes are lost: run it again",
    pb.OBSTACLE_RUNS: "was interrupted each time that it ran, and may be what ends its machines",
    pb.OBSTACLE_INPUT: "was interrupted after it had got input or a signal: run it again",
    pb.OBSTACLE_BEHIND: (
        "was interrupted, and has started again: do not rely on what it has printed so far"
    ),
}


def _quote(texts: Iterable[str]) -> str:
    return ", ".join(f"`{it}`" for it in texts)


def describe(losses: pb.Losses, earlier: pb.Losses | None = None) -> str:
    """Return a sentence for each loss. `earlier` is for a caller that has missed older reports."""
    sentences = []
    if losses.has_gap:
        sentences.append("The latest changes to its files could not be saved, and are lost")
    if earlier is not None and earlier.has_gap:
        sentences.append("An earlier restart has lost changes to its files")
    if not sentences:
        sentences.append("The files of all calls that have returned are there")
    if earlier is not None:
        sentences.append("There were earlier losses too: see the notices in its history")
    for call in losses.calls[:CALLS_NAMED_MAX]:
        name = _quote([call.text]) if call.text else "A command"
        sentences.append(f"{name} {_OBSTACLES.get(call.obstacle, 'was interrupted')}")
    if len(losses.calls) > CALLS_NAMED_MAX:
        sentences.append("More commands are affected")
    if losses.programs == [MORE]:
        sentences.append("If programs were running in the background, they have ended")
    elif losses.programs:
        sentences.append(f"Start these programs again if you need them: {_quote(losses.programs)}")
    if losses.has_connections:
        sentences.append("The latest changes that were made through its ports may be lost")
    if losses.memory_files == [MORE]:
        sentences.append("If there were files in /dev/shm, they are gone")
    elif losses.memory_files:
        sentences.append(f"These files in /dev/shm are gone: {_quote(losses.memory_files)}")
    return ". ".join(sentences)


def restored_error(wanted: WantedSandbox, text: str) -> SandboxRestoredError:
    """Return the error with a text that says what is lost."""
    metadata = {"sandbox": wanted.name, "sandbox_id": wanted.sandbox_id, "retry": "no"}
    event = f"the connection to sandbox {wanted.name} broke"
    if (recovery := wanted.recovery) is not None:
        event = f"sandbox {wanted.name} was restarted, because {recovery.message}"
        metadata["cause"] = recovery.cause
    return SandboxRestoredError(f"{event}. {text}", metadata=metadata)
