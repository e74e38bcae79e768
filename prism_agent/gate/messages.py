"""Says what a recovery could not hide, in words for the model or the person in the sandbox."""

from collections.abc import Iterable
from typing import Final

from prism_agent.gate.model import CALLS_KEPT_MAX, CALLS_NAMED_MAX, Exposure, Loss, Refusal
from prism_daemon_base.programs import MORE

_INTERRUPTED: Final = "was interrupted, and its changes are undone: run it again"
_OUTCOMES: Final = {
    Exposure.NONE: _INTERRUPTED,
    Exposure.CALLER: _INTERRUPTED,
    Exposure.OVERLAP: (
        "was interrupted, and the files may have a part of its changes: check them before you run "
        "it again"
    ),
    Exposure.NETWORK: (
        "was interrupted, and may have changed something over the network: check that before you "
        "run it again"
    ),
    Exposure.SIGNAL: "was interrupted after it had got input or a signal: run it again",
    Exposure.BACKGROUND: "no longer runs: start it again if you need it",
    Exposure.TERMINAL: "has lost its terminal, and its latest changes to files: open a new one",
    Exposure.RUNS: "was interrupted each time that it ran, and may be what ends its machines",
    Exposure.TURN: "was interrupted, and the files are those of its last request to the model",
    Exposure.GAP: "has run, but its changes are lost: run it again",
    Exposure.OVERTAKEN: (
        "was interrupted, and has started again: do not rely on what it has printed so far"
    ),
    Exposure.DIVERGED: (
        "was interrupted, and its second run had other output. Ignore its output, and check the "
        "files before you run it again: they may have changes of the second run"
    ),
}


def _quote(texts: Iterable[str]) -> str:
    return ", ".join(f"`{it}`" for it in texts)


def describe(loss: Loss) -> str:
    """Return a sentence for each part of a loss."""
    sentences = ["The files of all calls that have returned are there"]
    if loss.has_gap:
        sentences = ["Some of the latest changes to its files are lost"]
    if loss.has_start_command:
        sentences.append(
            "Its start command has run again: it has lost its memory, and may have changed files"
        )
    for call in loss.calls[:CALLS_NAMED_MAX]:
        name = _quote([call.text]) if call.text else "A command"
        sentences.append(f"{name} {_OUTCOMES[call.exposure]}")
    if len(loss.calls) > CALLS_NAMED_MAX:
        sentences.append("More commands are affected")
    if loss.programs == (MORE,):
        sentences.append("If programs were running in the background, they have ended")
    elif loss.programs:
        sentences.append(f"Start these programs again if you need them: {_quote(loss.programs)}")
    if loss.has_connections:
        sentences.append("The latest changes that were made through its ports may be lost")
    if loss.memory_files == (MORE,):
        sentences.append(
            "If there were objects in memory, such as files in /dev/shm, they are gone"
        )
    elif loss.memory_files:
        sentences.append(f"These objects in memory are gone: {_quote(loss.memory_files)}")
    if loss.is_privileged:
        sentences.append("Changes to its kernel, such as mounts, are gone")
    if loss.has_containers:
        sentences.append(
            "The images, containers and volumes of Docker or Podman inside it are gone: "
            "all that was in /var/lib/docker, /var/lib/containerd and /var/lib/containers"
        )
    return ". ".join(sentences)


def explain(refusal: Refusal, key: int) -> str:
    """Return the text for the call with an idempotency key, with what became of that call."""
    if not refusal.loss:
        return "This call may have run, but its result is lost: check its effect"
    text = describe(refusal.loss)
    if any(it.key == key for it in refusal.loss.calls[:CALLS_NAMED_MAX]):
        return text
    may_be_cut = len(refusal.loss.calls) >= CALLS_KEPT_MAX
    if refusal.may_have_run or refusal.loss.has_call(key) or (key and may_be_cut):
        return f"{text}. This call may have run: check its effect"
    return f"{text}. This call was not carried out: repeat it"


def interrupted(loss: Loss) -> str:
    """Return the first call that a loss has cut off, or an empty text."""
    others = (Exposure.GAP, Exposure.BACKGROUND)
    return next((it.text for it in loss.calls if it.exposure not in others), "")


def lost_programs(loss: Loss) -> list[str]:
    """Return the commands and programs that were running."""
    commands = (it.text for it in loss.calls if it.text and it.exposure is not Exposure.GAP)
    return [*commands, *loss.programs]
