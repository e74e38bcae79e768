"""Three real regions in network namespaces, for `make regions` and `make chaos`.

They use TLS, each with the authority that it has made. Within a region, and for this process,
machines are reached over a bridge without delay. Between regions, all packets pass `distance`. For
the addresses that regions tell each other, this process is in the region `east`.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final
from unittest import mock

from prism.access.v1 import access_pb2
from prism.cluster.v1 import cluster_pb2
from prism.region.v1 import region_pb2 as pb

from prism_agent.storage.file_remover import remove_tree
from prism_client import AsyncPrism, PrismError
from prism_client.aio.connection import Connection
from prism_client.aio.links import Stubs
from prism_client.config import load_config
from prism_contract.tokens import split_token, with_fingerprint
from tests.regions.distance import NAMES, Distance, far_address
from tests.rigs import faults
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED, ControlNode
from tests.rigs.hosts import START_TIMEOUT_S, Hosts
from tests.rigs.waiting import time_until

#: Control nodes of each region.
_SIZES: Final = {"east": 3, "west": 3, "asia": 1}


class Region:
    """A cluster with one agent, which runs on the machine of the first control node."""

    def __init__(self, name: str, directory: Path, hosts: Hosts) -> None:
        self.name = name
        self.cluster = Cluster(directory, _SIZES[name], CLOSED, hosts=hosts, start=False)
        nodes = self.cluster.nodes
        self.far_apis = [f"{far_address(name, node.host.number)}:8008" for node in nodes]
        self.api = self.cluster.api
        for node in nodes:
            node.flags += (
                "--api=0.0.0.0:8008",
                f"--advertise={node.host.address}",
                f"--region-api={','.join(self.far_apis)}",
            )
        flags = f"--join-token-file={nodes[0].data / 'agent.token'}", "--on-exit=delete"
        self.agent = self.cluster.create_agent(f"{name}-1", *flags)
        self.agent.move_to(nodes[0].host)  # its data does not fit on the disk there

    async def start(self) -> None:
        """Start all processes that do not run, and wait until they serve."""
        await asyncio.to_thread(faults.heal, self.cluster)
        await asyncio.to_thread(self.cluster.wait_healthy, START_TIMEOUT_S)
        if not self.agent.alive:
            await self.agent.start()

    async def destroy(self) -> None:
        """Kill all processes, and delete their data."""
        for node in self.cluster.nodes:
            node.close()
            shutil.rmtree(node.data, ignore_errors=True)
        if self.agent.log.exists():
            await self.agent.end()
            await self.agent.clear()
            remove_tree(self.agent.data_dir)

    @property
    def token(self) -> str:
        """The token that its first control node has made for its own machine."""
        return self.cluster.nodes[0].token


class Federation:
    """The regions, and their clients.

    Attributes:
        token: An operator's token, which was created in `east`.
    """

    distance: Distance

    def __init__(self, directory: Path, hosts: Hosts) -> None:
        self.regions = {name: Region(name, directory / name, hosts) for name in NAMES}
        self.east, self.west, self.asia = self.regions.values()
        self.token = ""
        self._stack = AsyncExitStack()
        self._clients: list[AsyncPrism | Connection] = []

    async def start(self) -> None:
        """Run the clusters. They do not know each other yet."""
        machines = {far_address("east", 0): ""}
        for region in self.regions.values():
            for node in region.cluster.nodes:
                machines[far_address(region.name, node.host.number)] = node.host.namespace
            self._stack.push_async_callback(region.destroy)
        self.distance = Distance(machines)
        self._stack.callback(self.distance.close)
        await self.heal()
        self.token = await self.new_token(self.east, "root")

    async def join(self, region: Region) -> None:
        """Connect a new cluster with `east`."""
        token = await self.new_token(region, f"root-of-{region.name}")
        request = pb.JoinRegionRequest(
            name=region.name, api_addresses=region.far_apis, token=token, here="east"
        )
        await self.call(self.east, lambda stubs: stubs.regions.JoinRegion, request)

    async def wait_connected(self) -> float:
        """Wait until each region can use each other one. Return how long that took."""
        clients = [self.client(each, name) for each in self.regions.values() for name in NAMES]

        async def have_contact(region: Region) -> bool:
            found = await self.list_regions(region)
            return len(found) == len(NAMES) and all(
                each.is_here or (each.HasField("last_contact_time") and not each.problem)
                for each in found.values()
            )

        async def are_connected() -> bool:
            return all(await asyncio.gather(*map(have_contact, self.regions.values()))) and not any(
                await asyncio.gather(*map(refusal, clients))
            )

        return await time_until("all regions reach each other", are_connected, 60)

    async def heal(self) -> None:
        """End all faults, close the clients, and start what does not run."""
        self.distance.cut_off(())
        await self._close_clients()
        await asyncio.gather(*(region.start() for region in self.regions.values()))

    async def restart(self, region: Region) -> None:
        """Kill all control nodes of a region, and start them again."""
        faults.kill(*region.cluster.nodes)
        await region.start()

    async def choose_leader(self, region: Region, node: ControlNode) -> None:
        """Let a control node lead its region."""
        if await asyncio.to_thread(region.cluster.leader) is node:
            return
        request = cluster_pb2.TransferLeadershipRequest(control_node=node.name)
        await self.call(region, lambda stubs: stubs.cluster.TransferLeadership, request)
        await region.start()

    async def close(self) -> None:
        """End all processes, and delete their data."""
        await self._close_clients()
        await self._stack.aclose()

    async def _close_clients(self) -> None:
        while self._clients:
            await self._clients.pop().close()

    # ── Clients ──────────────────────────────────────────────────────────────────────────────

    def client(self, at: Region, region: str = "", **options: Any) -> AsyncPrism:
        """Return the SDK of a user in a region. `heal` and `close` close it.

        Args:
            at: The region whose control nodes it calls.
            region: The region that it asks for.
            options: `direct`, and other arguments of `AsyncPrism`.
        """
        return self._open(AsyncPrism, at, region=region, **options)

    def connection(self, at: Region, region: str = "", **options: Any) -> Connection:
        """Return the same as `client`, for single calls of the API."""
        return self._open(lambda **it: Connection(load_config(**it)), at, region=region, **options)

    def _open(self, make: Callable[..., Any], at: Region, direct: bool = True, **given: Any) -> Any:
        variables = {"PRISM_API": at.api}
        # The token may be one of another region.
        token = with_fingerprint(given.pop("token", self.token), split_token(at.token)[1])
        if not direct:  # a client that does not trust other regions lets its own pass calls on
            variables["PRISM_TLS_CA"] = str(at.cluster.nodes[0].data / "tls/ca.pem")
        with mock.patch.dict(os.environ, variables):
            self._clients.append(make(token=token, **given))
        return self._clients[-1]

    async def call(self, at: Region, method: Callable[[Stubs], Any], request: Any) -> Any:
        """Call a region as its own operator, with the token of a control node."""
        connection = Connection(load_config(at.api, token=at.token, region=""))
        try:
            return await connection.call(method, request)
        finally:
            await connection.close()

    async def new_token(self, at: Region, name: str) -> str:
        """Create a token for an operator."""
        request = access_pb2.CreateTokenRequest(name=name, role=access_pb2.ROLE_OPERATOR)
        return str((await self.call(at, lambda stubs: stubs.access.CreateToken, request)).secret)

    async def revoke_token(self, at: Region, name: str) -> None:
        """Revoke a token."""
        request = access_pb2.RevokeTokenRequest(token=name)
        await self.call(at, lambda stubs: stubs.access.RevokeToken, request)

    async def list_regions(self, at: Region) -> dict[str, pb.Region]:
        """Return what a region knows about all regions, by name."""
        found = await self.call(
            at, lambda stubs: stubs.regions.ListRegions, pb.ListRegionsRequest()
        )
        return {each.name: each for each in found.regions}


async def refusal(prism: AsyncPrism) -> str:
    """Return the reason why a client cannot list sandboxes; "" if it can."""
    try:
        await prism.sandboxes()
    except PrismError as error:
        return error.reason
    return ""


async def wait_for_answer(prism: AsyncPrism, reason: str = "") -> float:
    """Wait until a client can list sandboxes, or is refused for a reason. Return the seconds."""

    async def has_answer() -> bool:
        return await refusal(prism) == reason

    # An address that sends many wrong tokens gets late answers.
    return await time_until(f"the answer {reason or 'OK'}", has_answer, 60, pause_s=0.12)
