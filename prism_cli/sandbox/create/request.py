"""Makes the requests that create sandboxes from the flags of the command line."""

from collections.abc import Sequence
from functools import reduce
from typing import Any

import typer
from google.protobuf.duration_pb2 import Duration
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.create.flags import FLAGS, Flag
from prism_cli.sandbox.options import make_network
from prism_client.aio.options import apply_environment, reset_fields, to_duration
from prism_contract.errors import InvalidArgumentError


def make_request(name: str = "", args: Sequence[str] = (), **given: Any) -> pb.CreateSandboxRequest:
    """Return the request for the flags of `prismctl create`.

    The server answers as soon as the sandbox is committed. So the name is known early, and the
    command can show the progress and clean up.

    Args:
        name: The name of the sandbox. If empty, the server chooses one.
        args: Arguments for the image's own command.
        given: Values of `FLAGS`, by name.

    Raises:
        BadParameter: A flag has an invalid value.
    """
    request = pb.CreateSandboxRequest(
        name=name,
        spec=pb.SandboxSpec(limits=pb.Limits()),
        wait_until=pb.WAIT_UNTIL_COMMITTED,
    )
    request.spec.reset.extend(reset_fields({it: given.get(it) for it in ("network", "priority")}))
    # Three flags describe the network together.
    mode, allow, allow_dns = (given.pop(key, None) for key in ("network", "allow", "allow_dns"))
    for flag in FLAGS:
        value = given.get(flag.name)
        if value is not None and value != flag.default:
            hint = f"'--{flag.name.replace('_', '-')}'"
            if value == "":  # such as an unset variable of a script
                raise typer.BadParameter("is empty", param_hint=hint)
            try:
                _set(request, flag, value)
            except InvalidArgumentError as error:
                raise typer.BadParameter(error.message, param_hint=hint) from None
            except UnicodeEncodeError:
                raise typer.BadParameter("is not UTF-8 text", param_hint=hint) from None
    if (network := make_network(mode or "", allow, allow_dns)) is not None:
        request.spec.network.CopyFrom(network)
    apply_environment(request.spec)
    if args:
        request.spec.start_command.args.extend(args)
    elif request.spec.HasField("start_command") and not given.get("start_command"):
        text = "add --start-command, or a command after --"
        option = "--ready-timeout" if given.get("ready_check") is None else "--ready-check"
        if given.get("stateless"):
            option = "--stateless"
        raise typer.BadParameter(text, param_hint=f"'{option}'")
    return request


def _set(request: pb.CreateSandboxRequest, flag: Flag, value: Any) -> None:
    """Set the field of a flag. A mapping or a list is merged into the field's current value."""
    *path, name = flag.field.split(".")
    parent: Any = reduce(getattr, path, request)
    field = parent.DESCRIPTOR.fields_by_name[name]
    if flag.convert is not None:
        value = flag.convert(value)
    if field.enum_type is not None:
        value = f"{name}_{value}".upper()  # such as ON_NODE_LOSS_RESCHEDULE
    elif field.message_type is Duration.DESCRIPTOR:
        value = to_duration(value)
    parent.MergeFrom(type(parent)(**{name: value}))
