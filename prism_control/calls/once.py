"""Commits a request's id in the same log entry as its effect (docs/adr/0285).

So each leader knows whether an earlier attempt of a call has taken effect.

The state has the id and a fingerprint without secrets, but not the reply: a reply is known only
after its command, and would need a second entry. A leader without the cached reply builds one from
the current state.
"""

import hashlib
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Final

from prism.retry.v1 import retry_pb2

from prism_contract.errors import NotFoundError, PrismError, WrongStateError
from prism_contract.repeats import retry_class
from prism_control.calls import validation
from prism_control.calls.context import ApiContext
from prism_control.calls.forward import Context, Request, Response
from prism_control.state.commands import ONCE_VERSION, Command, Once
from prism_control.state.results import ID_REUSED
from prism_daemon_base import caller

#: Fields that a fingerprint leaves out, because a weak secret could be guessed from its digest.
_SECRET_FIELDS: Final = ("password", "value")


async def serve_once(
    api: ApiContext,
    request: Request,
    context: Context,
    local: Callable[[Request, float], Awaitable[Response]],
    repeat: Callable[[], Response | Awaitable[Response]],
) -> Response:
    """Serve a write as `Forwarder.call` does, unless an earlier attempt has taken effect.

    Args:
        api: The control node.
        request: The request. It gets an id if it has none.
        context: The client's call.
        local: Serves the request on the leader. It must wrap its last command with `once`.
        repeat: Returns the reply to a repeat from the current state, and changes nothing.

    Raises:
        WrongStateError: The request has taken effect, and `repeat` no longer finds its object.
    """

    async def serve(request: Request, left_s: float) -> Response:
        if not has_taken_effect(api, request):
            try:
                return await local(request, left_s)
            except PrismError:
                # An earlier attempt may have been committed while this one ran.
                if not has_taken_effect(api, request):
                    raise
        try:
            reply = repeat()
            return await reply if inspect.isawaitable(reply) else reply
        except NotFoundError:
            raise WrongStateError(
                "this request has taken effect, but its object was removed since then"
            ) from None

    with_id: Any = request
    with_id.request_id = validation.ensure_request_id(with_id.request_id)
    return await api.forwarder.call(request, context, serve)


def once(api: ApiContext, request: Any, command: Command) -> Command:
    """Return a command that also records its request, and is refused if that is recorded already.

    Until all control nodes are upgraded, this is the command itself.
    """
    if api.machine().command_version < ONCE_VERSION:
        return command
    return Once(_key(request), _fingerprint(request), command)


def has_taken_effect(api: ApiContext, request: Any) -> bool:
    """Return whether a command from `once` was applied for a request of the current caller.

    Raises:
        RequestIdReusedError: The request id was used for another request.
    """
    first = api.machine().recorded_fingerprint(_key(request))
    if first is None:
        return False
    # In the first attempt of a removal, a handler may have replaced a name with an id.
    is_removal = retry_class(request) == retry_pb2.RETRY_CLASS_REMOVAL
    if first != _fingerprint(request) and not (is_removal and caller.retry_age_ms() is not None):
        raise ID_REUSED.error()
    return True


def _key(request: Any) -> str:
    """Return `Once.key`. A record belongs to one project, method, token and request id."""
    me = caller.identity.get()
    scope = f"{request.DESCRIPTOR.full_name} {me.token_id} {request.request_id}"
    return f"/{me.project} {hashlib.sha256(scope.encode()).hexdigest()[:32]}"


def _fingerprint(request: Any) -> bytes:
    fields = request.DESCRIPTOR.fields_by_name
    return validation.fingerprint(request, *(it for it in _SECRET_FIELDS if it in fields))
