"""The command of a sandbox's image, which runs as the exec `main`."""

import signal
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.image import ImageConfig
from prism_agent.errors import StartError
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import without_owner
from prism_contract.numerals import is_integer, parse_integer

#: Id of the exec.
MAIN_ID: Final = "main"
_REALTIME: Final = frozenset(map(str, range(signal.SIGRTMAX - signal.SIGRTMIN + 1)))


def stop_signal(config: ImageConfig) -> int:
    """Return the signal that asks the command of an image to end; SIGTERM if it is not valid."""
    name = config.stop_signal.upper()
    if is_integer(name) and len(name) <= 2:
        return parse_integer(name) if 0 < parse_integer(name) <= signal.SIGRTMAX else signal.SIGTERM
    name = name if name.startswith("SIG") else f"SIG{name}"
    if name.startswith("SIGRTMIN+") and name[9:] in _REALTIME:
        return signal.SIGRTMIN + parse_integer(name[9:])
    if name.startswith("SIGRTMAX-") and name[9:] in _REALTIME:
        return signal.SIGRTMAX - parse_integer(name[9:])
    return signal.Signals.__members__.get(name, signal.SIGTERM)


def with_image_command(
    start: sandbox_pb2.ExecStart, image: str, config: ImageConfig
) -> sandbox_pb2.ExecStart:
    """Return the request, with the image's command filled in.

    Raises:
        InvalidArgumentError: The image has no command.
    """
    argv = [*config.entrypoint, *config.command]
    if not argv:
        raise InvalidArgumentError(
            f"start.argv: image {without_owner(image) or 'host'} has no command: name a program",
            field="start.argv",
        )
    changed = sandbox_pb2.ExecStart()
    changed.CopyFrom(start)
    changed.argv.extend(argv)
    return changed


def main_argv(spec: sandbox_pb2.SandboxSpec, config: ImageConfig) -> list[str]:
    """Return the whole start command, with the entrypoint of the image."""
    return [*config.entrypoint, *(spec.start_command.args or config.command)]


def main_request(spec: sandbox_pb2.SandboxSpec, config: ImageConfig) -> sandbox_pb2.ExecStart:
    """Return the request for the command of an image, as `docker run IMAGE ARGS` starts it.

    Raises:
        StartError: The image has no command, and the spec has no arguments.
    """
    if not (argv := main_argv(spec, config)):
        raise StartError(
            f"image {without_owner(spec.image)} has no command: give one as arguments of the "
            "start command (prismctl create … -- COMMAND)"
        )
    # Detached: without a client, new output replaces the oldest, and the command never waits.
    return sandbox_pb2.ExecStart(argv=argv, detach=True)
