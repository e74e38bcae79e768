"""The secrets that the leader has sent to an agent."""

import asyncio

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.credentials import Login
from prism_agent.network.proxy.control_channel import Connected, PutSecret, Serve
from prism_agent.secret_store import SecretStore

SPEC = sandbox_pb2.SandboxSpec(
    secrets=[
        sandbox_pb2.SecretUse(name="evals/KEY", env="TOKEN"),
        sandbox_pb2.SecretUse(name="evals/CERT", path="/run/secrets/cert"),
    ]
)


async def test_sandbox_waits_until_all_its_secrets_have_arrived() -> None:
    store = SecretStore()
    async with asyncio.TaskGroup() as tasks:
        waiting = tasks.create_task(store.wait(SPEC))
        for name in ("evals/KEY", "KEY", "evals/CERT"):
            await asyncio.sleep(0)
            assert not waiting.done()
            store.put(name, f"value of {name}")
    assert store.environment(SPEC) == {"TOKEN": "value of evals/KEY"}
    assert store.files(SPEC) == [("/run/secrets/cert", "value of evals/CERT")]


async def test_sandboxes_get_only_a_placeholder_of_secrets_for_hosts() -> None:
    store = SecretStore()
    use = sandbox_pb2.SecretUse(name="evals/KEY", env="TOKEN", hosts=["api.example.org"])
    spec = sandbox_pb2.SandboxSpec(secrets=[use])
    await store.wait(spec)  # the proxy waits for the value, not the sandbox
    store.put("evals/KEY", "value", "X-Key: {}")
    assert store.environment(spec) == {"TOKEN": "prism-secret-KEY"}
    assert store.header_secret("evals/KEY") == ("value", "X-Key: {}")


def test_objects_with_secrets_can_be_logged() -> None:
    for each in (
        Login("shown", "hidden"),
        PutSecret("shown", "hidden"),
        Serve("shown", b"hidden", {}),
        Connected(1, "shown", b"hidden"),
    ):
        assert "shown" in repr(each)
        assert "hidden" not in f"{each} {each!r}"
