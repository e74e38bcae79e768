"""A cluster with TLS whose nodes load an image on demand, from a registry that can fail."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, Final

from prism_client import AsyncSandbox
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import OWN_TLS
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.programs import prismctl
from tests.rigs.registry import Registry, write_settings
from tests.rigs.registry_proxy import Proxy, run_proxy

FILES: Final = {name: random.Random(name).randbytes(2 * MIB) for name in "abcdef"}
IMAGE_BYTES: Final = sum(map(len, FILES.values()))
#: An agent that does not load the rest of an image by itself.
ON_DEMAND: Final = "import prism_agent.data.content.loader as w; w._COMPLETION_DELAY_S += 3600"


class LazyLab(Cluster):
    """A control node with its own authority, and a registry behind a proxy, which has `image`."""

    def __init__(self, directory: Path, proxy: Proxy) -> None:
        super().__init__(directory, 1, OWN_TLS)
        self.proxy = proxy
        self.image = f"{proxy.address}/lazy/files:1"

    async def add(self, *names: str, prelude: str = ON_DEMAND, runtime: str = "namespaces") -> None:
        """Start agents that may use the registry."""
        settings = write_settings(self.directory / "registries.toml", self.proxy.address)
        flags = f"--registries={settings}", f"--runtime={runtime}"
        await self.add_agents(*flags, names=names, prelude=prelude)

    async def create(self, node: str, image: str = "", **options: Any) -> AsyncSandbox:
        return await self.prism.create(image or self.image, node_selector={"n": node}, **options)

    def chunk_bytes(self, node: str) -> int:
        return chunk_bytes(self.agents[node])

    async def prismctl(self, *arguments: str, **options: Any) -> CompletedProcess[str]:
        """Run `prismctl` in a thread, because the proxy needs the event loop."""
        control = self.control
        return await asyncio.to_thread(
            prismctl, control.api, *arguments, PRISM_TOKEN=control.token, **options
        )


def chunk_bytes(agent: AgentProcess) -> int:
    """Return the size of all chunks that an agent stores."""
    return sum(each.stat().st_size for each in agent.data_dir.glob("store/chunks/pool/*/*"))


@contextlib.asynccontextmanager
async def run_lazy_lab(directory: Path, registry: Registry) -> AsyncIterator[LazyLab]:
    """Push an image with `FILES`, and run a cluster that has no agents yet."""
    needs.sandboxes.check()
    layout = busybox_image(directory / "layout", layers=[layer(file(*it) for it in FILES.items())])
    registry.push(layout, "lazy/files:1")
    async with run_proxy(registry.address) as proxy, LazyLab(directory, proxy) as lab:
        yield lab
