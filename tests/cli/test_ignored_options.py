"""An option is honoured or refused, in each interface. Only hints are ignored."""

import contextlib
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.routes import networks
from prism_cli.docker.settings import ContainerSettings
from prism_cli.docker.values import Fields
from prism_cli.sandbox.create.compose import create_services
from prism_client.compose.copies import check_writable_binds
from prism_client.compose.model import ComposeError
from prism_client.compose.reader import parse_project
from prism_contract.errors import PrismError
from prism_gateway.e2b.api import creation
from prism_gateway.e2b.schema import CALLS, check_fields
from prism_gateway.e2b.settings import Settings

#: Returns what an interface makes of some options.
Interface = Callable[[dict[str, Any]], Awaitable[object]]


async def container(options: dict[str, Any]) -> object:
    settings = ContainerSettings(Fields({"Cmd": ["true"], "HostConfig": options}), {})
    return vars(settings) | {"host_config": None, "warnings": None}


async def network(options: dict[str, Any]) -> object:
    engine = Mock()
    await networks.create(engine, Mock(json=AsyncMock(return_value={"Name": "net", **options})))
    return engine.networks.add.call_args.args[0].is_internal


async def service(options: dict[str, Any]) -> object:
    text = json.dumps({"services": {"a": {"image": "a", **options}}})
    return parse_project([text], Path(__file__).parent, {}).services


async def e2b(options: dict[str, Any], user_agent: str = "e2b-python-sdk/2.51.0") -> object:
    check_fields(options, CALLS["POST /sandboxes"].body)
    nothing: Any = None
    settings = Settings(nothing, nothing, "host", "localhost", has_internet=False)
    with (
        patch.object(creation, "start_sandbox", side_effect=EOFError) as start,
        pytest.raises(EOFError),
    ):
        await creation.create(lambda _: nothing, options, settings, {"user-agent": user_agent})
    request: pb.CreateSandboxRequest = start.call_args.args[1]
    return request.spec


OPTIONS: dict[Interface, dict[str, Any]] = {
    container: {
        "BlkioDeviceWriteBps": [{"Path": "/dev/sda", "Rate": 1}],
        "CapAdd": ["SYS_PTRACE"],
        "CapDrop": ["ALL"],
        "CgroupParent": "limited",
        "CgroupnsMode": "host",
        "CpusetCpus": "0",
        "DeviceCgroupRules": ["c 1:3 r"],
        "Dns": ["192.0.2.1"],
        "DnsSearch": ["example.org"],
        "ExtraHosts": ["a:host-gateway"],
        "IpcMode": "none",
        "MaskedPaths": ["/etc"],
        "Memory": 1 << 30,
        "OomKillDisable": True,
        "ReadonlyPaths": ["/etc"],
        "ReadonlyRootfs": True,
        "SecurityOpt": ["seccomp=unconfined"],
        "ShmSize": 1,
        "StorageOpt": {"inodes": "1"},
        "Sysctls": {"net.core.somaxconn": "1"},
        "Tmpfs": {"/t": "suid"},
        "UTSMode": "host",
        "Ulimits": [{"Name": "core", "Soft": 0, "Hard": 0}],
        "UsernsMode": "host",
        "OfALaterRelease": 1,
    },
    network: {
        "EnableIPv4": False,
        "EnableIPv6": True,
        "IPAM": {"Config": [{"Subnet": "192.0.2.0/24"}]},
        "Internal": True,
        "Options": {"com.docker.network.bridge.enable_icc": "false"},
        "OfALaterRelease": 1,
    },
    service: {
        "cap_add": ["SYS_NICE"],
        "cap_drop": ["ALL"],
        "deploy": {"restart_policy": {"condition": "on-failure"}},
        "dns": ["192.0.2.1"],
        "extra_hosts": ["a:192.0.2.1"],
        "logging": {"driver": "none"},
        "network_mode": "host",
        "networks": {"default": {"ipv4_address": "192.0.2.1"}},
        "platform": "linux/s390x",
        "pull_policy": "always",
        "read_only": True,
        "restart": "always",
        "security_opt": ["no-new-privileges"],
        "shm_size": "1m",
        "stdin_open": True,
        "stop_grace_period": "40s",
        "stop_signal": "SIGINT",
        "sysctls": {"net.core.somaxconn": 1},
        "tmpfs": "/t",
        "tty": True,
        "ulimits": {"core": 0},
        "of_a_later_release": 1,
    },
    e2b: {
        "allow_internet_access": True,
        "envVars": {"A": "1"},
        "network": {"allowOut": ["example.org"]},
        "ofALaterRelease": 1,
    },
}


@pytest.mark.parametrize(
    ("interface", "name"), [(each, name) for each, options in OPTIONS.items() for name in options]
)
async def test_an_option_is_honoured_or_refused(interface: Interface, name: str) -> None:
    plain = await interface({})
    assert await interface({}) == plain
    with contextlib.suppress(PrismError):
        assert await interface({name: OPTIONS[interface][name]}) != plain


@pytest.mark.parametrize(
    ("interface", "options"),
    [
        (container, {"MemorySwappiness": -1, "IpcMode": "private", "Isolation": "default"}),
        (container, {"CpuShares": 2, "MemorySwap": -1, "Dns": [], "OomKillDisable": False}),
        (network, {"CheckDuplicate": True, "Scope": "local", "IPAM": {"Driver": "default"}}),
        (service, {"restart": "no", "init": True, "pull_policy": "missing", "tty": False}),
        (e2b, {"allow_internet_access": False}),
    ],
)
async def test_hints_and_defaults_are_accepted(
    interface: Interface, options: dict[str, Any]
) -> None:
    assert await interface(options) == await interface({})


@pytest.mark.parametrize(
    ("user_agent", "metadata"),
    [
        ("e2b-python-sdk/1.11.1", {}),
        ("e2b-python-sdk/2.0.0", {}),
        ("e2b-js-sdk/2.50.0", {}),
        ("e2b-python-sdk/2.52.0 nemo-gym/0.7.0", {}),
        ("e2b-python-sdk/2.68.0", {"harbor.trial_name": "a"}),
    ],
)
async def test_a_client_that_always_asks_for_the_internet_gets_its_sandbox(
    user_agent: str, metadata: dict[str, str]
) -> None:
    asked = await e2b({"allow_internet_access": True, "metadata": metadata}, user_agent)
    assert asked == await e2b({"metadata": metadata}, user_agent)


def test_prismctl_refuses_a_bind_mount_whose_changes_would_be_lost(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text("services: {a: {image: a, volumes: ['./data:/data']}}")
    with pytest.raises(ComposeError, match=r"changes in /data would not reach .*copy_binds"):
        create_services(Mock(), tmp_path, [], "", {})


@pytest.mark.parametrize(
    ("first", "second", "why"),
    [
        ("..:/a", "./b:/b:ro", "is outside"),
        ("./a/b:/a", "./a:/b:ro", "b has its own copy"),
        ("./log:/a", "./log:/b:ro", "b has its own copy"),
    ],
)
def test_a_bind_mount_that_cannot_be_copied_back_needs_a_choice(
    tmp_path: Path, first: str, second: str, why: str
) -> None:
    (tmp_path / "log").touch()
    services: dict[str, dict[str, Any]] = {
        "a": {"image": "a", "volumes": [first]},
        "b": {"image": "b", "volumes": [second]},
    }
    with pytest.raises(ComposeError, match=why):
        check_writable_binds(parse_project([json.dumps({"services": services})], tmp_path, {}))
    services["a"]["x-prism"] = {"copy_binds": True}
    chosen = parse_project([json.dumps({"services": services})], tmp_path, {})
    check_writable_binds(chosen)
    assert "copy_binds" not in chosen.services[0].options
