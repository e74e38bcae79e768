"""Takes the methods of `AgentService` through the gate, as `POLICIES` says."""

import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Final

from prism_agent.gate.policies import POLICIES, Policy
from prism_agent.sandboxes.history.histories import Histories

#: The handlers with these policies know nothing of the gate. The others pass it at a moment that
#: only they know, such as when they have their idempotency key.
_AROUND_HANDLER: Final = (Policy.READ, Policy.WATCH, Policy.STATUS, Policy.LOGS, Policy.SIGNAL)


def apply_policies(service: object, histories: Histories) -> None:
    """Wrap the handlers of a service. Sandboxes that are not restorable pass at once."""
    for name, policy in POLICIES.items():
        if policy in _AROUND_HANDLER:
            setattr(service, name, _gated(getattr(service, name), policy, histories))


def _gated(handler: Callable[..., Any], policy: Policy, histories: Histories) -> Callable[..., Any]:
    is_stream = inspect.isasyncgenfunction(handler)

    async def answer(passing: Any, work: Callable[[], Awaitable[Any]]) -> Any:
        async with passing:
            return await work()

    @functools.wraps(handler)
    def serve(request: Any, context: Any) -> Any:
        if (gate := histories.gate(request.sandbox)) is None:
            return handler(request, context)
        exec_id = getattr(request, "exec_id", "")
        if is_stream:
            return gate.streaming(policy, exec_id, handler(request, context))
        return answer(gate.passing(policy, exec_id), functools.partial(handler, request, context))

    return serve
