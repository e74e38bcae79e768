"""A leader for the services of the API. It commits at once, and tests answer for its agents."""

import asyncio
from collections.abc import Callable, Generator, Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from prism_contract.rpc.channels import ChannelPool
from prism_control.api.sandboxes.service import SandboxServicer
from prism_control.calls.context import ApiContext
from prism_control.calls.forward import Forwarder
from prism_control.data.copies.regions import OtherRegions
from prism_control.data.copies.table import CopyTable
from prism_control.data.quota import StoredQuota
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.state.commands import Command
from prism_control.state.results import Result
from prism_daemon_base.notifier import KeyedNotifier, Notifier
from tests.rigs.state_builders import Driver

#: The context of a call without a deadline and without a certificate.
CALL: Any = SimpleNamespace(
    time_remaining=lambda: None, invocation_metadata=tuple, auth_context=dict
)


class Leader(Driver):
    """The state of a leader, and what its services need.

    Args:
        pool: Channels to real agents. Without it, `agents` answers.
    """

    leads = True
    leader_api_address = ""
    leader_raft_address = ""

    def __init__(self, pool: ChannelPool | None = None) -> None:
        self.changed = Notifier()
        self._sandbox_changed = KeyedNotifier()
        super().__init__()
        #: By the name of a method: takes the address of a node and a request, and answers.
        self.agents: dict[str, Callable[[str, Any], Any]] = {}
        self.read_barrier = AsyncMock()
        self.submit_all = AsyncMock(side_effect=self.commit)
        self.api = ApiContext(
            machine=lambda: self.machine,
            changed=self.changed,
            sandbox_changed=self._sandbox_changed,
            submit=AsyncMock(side_effect=lambda command, _size: self.run_one(command)),
            submit_all=self.submit_all,
            read_barrier=self.read_barrier,
            forwarder=Forwarder(self, ChannelPool()),
            agents=pool or Mock(get=self._channel),
            last_seen_ms=lambda _: 0,
            expect_image=Mock(),
            cipher=SecretCipher(),
            index=Mock(),
        )
        self.quota = StoredQuota(self.api)
        self.copies = CopyTable(self.api, self.quota, OtherRegions(self.api, ChannelPool()))
        self.sandboxes = SandboxServicer(self.api, self.quota, self.copies)

    def run(self, *items: Command, after_ms: int = 0) -> tuple[Result, ...]:
        results = super().run(*items, after_ms=after_ms)
        self.changed.notify()
        self._sandbox_changed.notify_all()
        return results

    def commit(self, items: Sequence[tuple[Command, int]]) -> list[Result]:
        return list(self.run(*(command for command, _size in items)))

    def _channel(self, address: str, _name: str) -> Mock:
        def method(path: str, **_: Any) -> Callable[..., _AgentCall]:
            name = path.rpartition("/")[2]
            return lambda request, **_: _AgentCall(lambda: self.agents[name](address, request))

        return Mock(unary_unary=method, unary_stream=method)


class _AgentCall:
    """Like a call of gRPC. Its answer can be a value, or a future."""

    add_done_callback = cancel = Mock()
    initial_metadata = AsyncMock(return_value=())

    def __init__(self, answer: Callable[[], Any]) -> None:
        self._answer = answer

    def __await__(self) -> Generator[Any, None, Any]:
        yield  # other tasks run meanwhile
        answer = self._answer()
        return (yield from answer) if asyncio.isfuture(answer) else answer
