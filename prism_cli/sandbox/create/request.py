"""Makes the requests that create sandboxes from the options of the command line."""

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.create.flags import flag_error
from prism_client.aio.options import request_for
from prism_client.options.apply import make_spec, make_update
from prism_client.options.table import OPTIONS
from prism_contract.errors import InvalidArgumentError

_Built = TypeVar("_Built")

#: With an empty value, the cluster chooses. All other options refuse one, because it probably comes
#: from an unset variable of a script.
_MAY_BE_EMPTY: Final = frozenset({"runtime", "node", "near"})


def make_request(options: Mapping[str, Any]) -> pb.CreateSandboxRequest:
    """Return the request for the options from `read_flags` or `read_specs`, and for their `name`.

    Raises:
        BadParameter: An option has an invalid value. The message names its flag.
    """
    return _check_flags(request_for, options)


def spec_of(options: Mapping[str, Any]) -> pb.SandboxSpec:
    """Return a spec that has only these options. It fails like `make_request`."""
    return _check_flags(make_spec, options)


def update_of(options: Mapping[str, Any]) -> pb.UpdateSandboxRequest:
    """Return the request that changes these options. It fails like `make_request`."""
    return _check_flags(make_update, options)


def _check_flags(
    build: Callable[[Mapping[str, Any]], _Built], options: Mapping[str, Any]
) -> _Built:
    for name, option in OPTIONS.items():
        if options.get(name) == "" and name not in _MAY_BE_EMPTY:
            raise flag_error(option, "is empty")
    try:
        return build(options)
    except InvalidArgumentError as error:
        if error.field not in OPTIONS:
            raise
        option = OPTIONS[error.field]
        problem = option.problem(error)
        if option.needs == "start_command" and not options.get(option.needs):
            problem = "add --start-command"
            if build is not make_update:
                problem += ", or a command after --"
        raise flag_error(option, problem) from None
