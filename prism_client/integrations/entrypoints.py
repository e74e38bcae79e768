"""The ENTRYPOINT of an image, for frameworks that use `docker run IMAGE COMMAND`."""

from collections.abc import Sequence

from prism_client import Sandbox
from prism_client.aio.composing.health import read_image, wait_until_quiet
from prism_client.aio.exec import OUTPUT_LIMIT_BYTES
from prism_client.aio.results import describe_failure
from prism_client.errors import ClientError
from prism_client.sync import event_loop
from prism_contract.names import HOST_IMAGE


def read_entrypoint(sandbox: Sandbox) -> list[str]:
    """Return the ENTRYPOINT of the sandbox's image, which Docker puts before a command."""
    image = sandbox.info().image
    if image in ("", HOST_IMAGE):
        return []
    settings = event_loop.run(read_image(sandbox._async._connection, image))
    return list(settings.get("Entrypoint") or [])


def start_entrypoint(sandbox: Sandbox, command: Sequence[str], cwd: str) -> None:
    """Start the ENTRYPOINT with a command, if the image has one, and let it prepare the sandbox.

    Raises:
        ClientError: The ENTRYPOINT has failed.
    """
    if not (entrypoint := read_entrypoint(sandbox)):
        return
    argv = [*entrypoint, *command]
    process = sandbox.start_exec(argv, cwd=cwd)
    process.disconnect()
    event_loop.run(wait_until_quiet(sandbox._async, argv))
    if any(each.id == process.id and each.exit_code for each in sandbox.execs()):
        why = describe_failure(sandbox.attach(process.id).wait(output_limit=OUTPUT_LIMIT_BYTES))
        raise ClientError(f"the ENTRYPOINT of the image failed: {why}", reason="COMMAND_FAILED")
