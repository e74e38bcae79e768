"""Each front end makes the same request from the same values, for each option of the table."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.app import app
from prism_cli.docker.health import Health
from prism_cli.docker.http import DockerError
from prism_cli.docker.settings import ContainerSettings
from prism_cli.docker.values import Fields
from prism_client.aio.composing.health import find_check
from prism_client.aio.options import SandboxOptions, make_request
from prism_client.compose.model import ComposeError, Service
from prism_client.compose.reader import parse_project
from prism_client.containers.commands import RestartPolicy, merge_command
from prism_client.options.kinds import Shape
from prism_client.options.table import OPTIONS, Option
from prism_contract.errors import InvalidArgumentError

_Request = pb.CreateSandboxRequest
#: Valid and invalid values for each unit. A switch and a choice need no entry.
_VALUES: dict[str, tuple[list[Any], list[Any]]] = {
    "CPU": ([2, 0.5, "1500m"], ["0.0001", "257", "fast"]),
    "SIZE": (["1.5Gi", "2G", 2**30], ["1Xi", "-1Gi", "9999999999Ti"]),
    "TIME": (["1h30m", 90, 0.5], ["soon", "99999d"]),
    "N": ([64], [1, 2**31]),
    "PORT": ([8080], [65_536]),
    "PRIORITY": (["batch", -5, "normal", 0], ["high", 1001]),
    "PORT|COMMAND": ([8000, "test -e /ready"], []),
    "KEY=VALUE": ([{"a": "1", "b.c/d": "x=y"}], []),
    "KIND[=N]": ([{"a.b/c": 2}], [{"a.b/c": 10**8}]),
    "NAME:PATH[:ro]": (["a:/a", "b:/b:ro"], ["a", ":/a", "a:a", "a:/a:fast"]),
    "OPTION": (["cpu", "env.A"], ["tll"]),
    "PATH[:OPTIONS]": (["/t:size=1m,exec"], ["/t:fast"]),
    "NAME=SOFT[:HARD]": (["nofile=7:9"], ["nofile", f"nofile={2**63}"]),
    "NAME:ADDRESS": (["db:10.0.0.5"], ["db"]),
    "IP[/BITS][:PORTS][/tcp|/udp]": (["10.1.0.0/16:53/udp"], ["10.1.2.3:99999"]),
    "NAME[:PORTS][/tcp|/udp]": (["*.example.org:443"], ["a b"]),
    "[IMAGE:]PATH[:MODES]": (["/c:seal", "data:v1:/data"], ["data"]),
    "NAME[=VARIABLE]|NAME:PATH": (["A=B"], ["A="]),
}


def _values(option: Option, *, are_valid: bool) -> list[Any]:
    kind = option.kind
    if kind.shape is Shape.SWITCH:
        return [True] if are_valid else []
    if kind.words:
        return list(kind.words) if are_valid else ["other"]
    values = _VALUES.get(kind.unit, (["word"], []))[0 if are_valid else 1]
    return [[each] for each in values] if kind.shape in (Shape.TEXTS, Shape.NUMBERS) else values


def _cases(*, are_valid: bool) -> list[Any]:
    return [
        pytest.param(option, value, id=f"{option.name}={value}")
        for option in OPTIONS.values()
        for value in _values(option, are_valid=are_valid)
    ]


def _with_needs(option: Option, value: Any) -> dict[str, Any]:
    return {option.name: value} | ({option.needs: True} if option.needs else {})


def _from_sdk(given: Any) -> _Request | None:
    options = {name: value for name, value in given.items() if name != "image"}
    try:
        return make_request(given.get("image", "host"), options)  # type: ignore[arg-type]
    except InvalidArgumentError:
        return None


def _from_prismctl(words: list[str], stdin: str = "") -> _Request | None:
    module = "prism_cli.sandbox.create.command"
    with (
        patch(f"{module}.create_one", return_value=pb.Sandbox()) as one,
        patch(f"{module}.create_many") as many,
    ):
        result = CliRunner().invoke(app, ["create", *words], input=stdin)
    if result.exit_code == 2:
        return None
    assert result.exit_code == 0, result.output
    request: _Request = one.call_args.args[1] if one.called else many.call_args.args[1][0]
    return request


def _items(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return [f"{key}={each}" for key, each in value.items()]
    return value if isinstance(value, list) else [value]


def _from_flags(given: dict[str, Any]) -> _Request | None:
    return _from_prismctl(
        [
            OPTIONS[name].flag + ("" if item is True else f"={item}")
            for name, value in given.items()
            for item in _items(value)
        ]
    )


def _from_file(given: dict[str, Any]) -> _Request | None:
    return _from_prismctl(["-f", "-"], json.dumps(given))


def _service(keys: dict[str, Any], **top: Any) -> Service:
    text = json.dumps({"services": {"web": {"image": "host", **keys}}, **top})
    return parse_project([text], Path.cwd(), {}, name="shop").services[0]


def _from_compose(given: dict[str, Any]) -> _Request | None:
    try:
        options: Any = _service({"x-prism": given}).options
    except ComposeError:
        return None
    return make_request("host", options)


def _requests(option: Option, value: Any) -> dict[str, _Request | None]:
    """Return the request of each front end that has an option; None if it refuses the value."""
    front_ends: dict[Callable[[dict[str, Any]], _Request | None], bool] = {
        _from_flags: True,
        _from_sdk: option.name in {"image", *SandboxOptions.__annotations__},
        _from_file: option.in_files,
        _from_compose: option.in_compose,
    }
    given = _with_needs(option, value)
    requests = {each.__name__: each(given) for each, has_it in front_ends.items() if has_it}
    for request in filter(None, requests.values()):
        if option.name != "request_id":
            request.ClearField("request_id")
    return requests


@pytest.fixture(autouse=True)
def _without_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PRISM_HISTORY", "PRISM_ON_NODE_LOSS", "PRISM_REPEAT_WITH_NETWORK"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(("option", "value"), _cases(are_valid=True))
def test_all_front_ends_make_the_same_request(option: Option, value: Any) -> None:
    requests = _requests(option, value)
    request = requests["_from_flags"]
    assert request is not None
    assert requests == dict.fromkeys(requests, request)
    without = make_request("host", {option.needs: True} if option.needs else {})  # type: ignore[misc]
    without.ClearField("request_id")
    assert request != without


@pytest.mark.parametrize(("option", "value"), _cases(are_valid=False))
def test_all_front_ends_refuse_the_same_values(option: Option, value: Any) -> None:
    requests = _requests(option, value)
    assert requests == dict.fromkeys(requests)


@pytest.mark.parametrize(
    "name", [it.name for it in OPTIONS.values() if it.resets and it.kind.shape is Shape.SWITCH]
)
def test_a_switch_that_is_off_is_not_inherited(name: str) -> None:
    for request in (_from_sdk({name: False}), _from_file({name: False})):
        assert request is not None
        assert len(request.spec.reset) == 1


def test_the_sdk_declares_and_documents_each_option_of_the_table() -> None:
    declared = SandboxOptions.__annotations__.keys()
    # The SDK acts on these itself.
    assert declared - OPTIONS.keys() == {"name", "snapshot", "start_timeout"}
    # The image is an argument, the rules imply the network, and the SDK makes its request ids.
    assert OPTIONS.keys() - declared == {"image", "network", "request_id"}
    assert [name for name in declared if f" {name}: " not in str(SandboxOptions.__doc__)] == []


def test_each_field_of_a_spec_has_an_option() -> None:
    paths = [option.field.split(".") for option in OPTIONS.values()]
    fields = {path[1] for path in paths if path[0] == "spec"}
    limits = {path[2] for path in paths if path[1:2] == ["limits"]}
    others = {"parent", "default_on_node_loss", "unprotected_reason", "seal"}
    assert set(pb.SandboxSpec.DESCRIPTOR.fields_by_name) - fields == others
    # Its default fits all programs, and nobody has asked for another value.
    assert set(pb.Limits.DESCRIPTOR.fields_by_name) - limits == {"open_files_max"}


def _container(body: dict[str, Any], image: dict[str, Any] | None = None) -> ContainerSettings:
    return ContainerSettings(Fields(body), {"Cmd": ["serve"], **(image or {})})


#: The keys of a service, the same in a HostConfig, and the options that both mean.
_CONTAINERS: list[tuple[Any, Any, Any]] = [
    ({"cpus": 1.5}, {"NanoCpus": 15 * 10**8}, {"cpu": 1.5}),
    ({"mem_limit": "1.5g"}, {"Memory": 3 << 29}, {"memory": "1.5Gi"}),
    ({"mem_limit": "6m"}, {"Memory": 6 << 20}, {"memory": "16Mi"}),
    ({"mem_reservation": "64m"}, {"MemoryReservation": 64 << 20}, {"reserved_memory": "64Mi"}),
    ({"pids_limit": 50}, {"PidsLimit": 50}, {"processes": 50}),
    ({"pids_limit": -1}, {"PidsLimit": -1}, {}),
    ({"shm_size": "1g"}, {"ShmSize": 1 << 30}, {"shm_size": "1Gi"}),
    ({"runtime": "runsc"}, {"Runtime": "runsc"}, {"runtime": "gvisor"}),
    (
        {"gpus": [{"count": 2}]},
        {"DeviceRequests": [{"Count": 2}]},
        {"devices": {"nvidia.com/gpu": 2}},
    ),
    ({"privileged": True}, {"Privileged": True}, {"privileged": True}),
    ({"cap_add": ["SYS_ADMIN"]}, {"CapAdd": ["SYS_ADMIN"]}, {"privileged": True}),
    ({"devices": ["/dev/fuse"]}, {"Devices": [{"PathOnHost": "/dev/fuse"}]}, {"privileged": True}),
    ({"cap_drop": ["cap_net_raw"]}, {"CapDrop": ["cap_net_raw"]}, {"cap_drop": ["NET_RAW"]}),
    ({"read_only": True}, {"ReadonlyRootfs": True}, {"read_only": "seal"}),
    (
        {"security_opt": ["no-new-privileges"]},
        {"SecurityOpt": ["no-new-privileges"]},
        {"no_new_privileges": True},
    ),
    (
        {"ulimits": {"nofile": 7}},
        {"Ulimits": [{"Name": "nofile", "Soft": 7, "Hard": 7}]},
        {"ulimits": ["nofile=7"]},
    ),
    ({"extra_hosts": {"db": "::1"}}, {"ExtraHosts": ["db:::1"]}, {"extra_hosts": ["db=::1"]}),
    ({"tmpfs": "/t:exec"}, {"Tmpfs": {"/t": "exec"}}, {"tmpfs": ["/t:exec"]}),
]


@pytest.mark.parametrize(("keys", "host", "options"), _CONTAINERS, ids=str)
def test_compose_and_docker_make_the_same_spec(keys: Any, host: Any, options: Any) -> None:
    expected = make_request("host", options).spec
    of_compose: Any = _service(keys).options
    assert make_request("host", of_compose).spec == expected
    of_docker = _container({"HostConfig": host}).spec
    of_docker.limits.SetInParent()
    assert of_docker == expected


@pytest.mark.parametrize(
    ("keys", "host"),
    [
        ({"cpus": 300}, {"NanoCpus": 300 * 10**9}),
        ({"pids_limit": 2**40}, {"PidsLimit": 2**40}),
        ({"runtime": "kata"}, {"Runtime": "kata"}),
        ({"cap_drop": ["FLY"]}, {"CapDrop": ["FLY"]}),
        ({"extra_hosts": ["a:host-gateway"]}, {"ExtraHosts": ["a:host-gateway"]}),
    ],
    ids=str,
)
def test_compose_and_docker_refuse_the_same_settings(keys: Any, host: Any) -> None:
    with pytest.raises(ComposeError):
        _service(keys)
    with pytest.raises(DockerError):
        _container({"HostConfig": host})


@pytest.mark.parametrize("read", [_from_flags, _from_file])
def test_prismctl_mounts_one_volume_at_two_paths(read: Any) -> None:
    expected = [
        *make_request("host", {"volumes": {"data": "/in:ro"}}).spec.volumes,
        *make_request("host", {"volumes": {"data": "/out"}}).spec.volumes,
    ]
    assert list(read({"volumes": ["data:/in:ro", "data:/out"]}).spec.volumes) == expected


def test_an_unknown_runtime_has_the_message_of_docker() -> None:
    with pytest.raises(DockerError, match="unknown or invalid runtime name: nvidia"):
        _container({"HostConfig": {"Runtime": "nvidia"}})


@pytest.mark.parametrize(
    ("volume", "docker_name", "name"),
    [
        ({"name": "my_data"}, "my_data", "my-data-e1f40338"),
        ({"name": "my-data"}, "my-data", "my-data"),
        ({"external": True}, "data", "data"),
        (None, "shop_data", "shop-data-e1895bfc"),
    ],
)
def test_compose_and_docker_mount_the_same_volume(volume: Any, docker_name: str, name: str) -> None:
    service = _service({"volumes": ["data:/data"]}, volumes={"data": volume})
    assert service.options["volumes"] == {name: "/data"}
    assert (
        _container({"HostConfig": {"Binds": [f"{docker_name}:/data"]}}).spec.volumes[0].name == name
    )


@pytest.mark.parametrize(
    ("entrypoint", "command", "argv"),
    [
        (None, None, ["init", "serve"]),
        (None, ["a"], ["init", "a"]),
        (None, [], ["init", "serve"]),
        (["e"], None, ["e"]),
        (["e"], ["a"], ["e", "a"]),
        ([], None, ["serve"]),
        ([], ["a"], ["a"]),
        ([""], ["a"], ["a"]),
    ],
)
def test_compose_and_docker_run_the_same_command(entrypoint: Any, command: Any, argv: Any) -> None:
    image = {"Entrypoint": ["init"], "Cmd": ["serve"]}
    service = _service({"entrypoint": entrypoint, "command": command})
    first, rest = merge_command(image, service.entrypoint, service.command)
    assert first + rest == argv
    assert _container({"Entrypoint": entrypoint, "Cmd": command}, image).argv == argv


def test_compose_and_docker_run_the_same_health_check() -> None:
    image = {"Shell": ["/bin/bash", "-ec"], "Healthcheck": {"Retries": 7, "StartPeriod": 10**9}}
    service = _service({"healthcheck": {"test": "[[ -e /ok ]]", "start_interval": "2s"}})
    check = find_check(image, service)
    assert check is not None
    assert check.argv == ("/bin/bash", "-ec", "[[ -e /ok ]]")
    assert check.delay_s(is_starting=True) == 2
    assert check.delay_s(is_starting=False) == 30
    own = {"Test": ["CMD-SHELL", "[[ -e /ok ]]"], "StartInterval": 2 * 10**9}
    health = Health.of(_container({"Healthcheck": own}, image).config)
    assert health is not None
    assert health.settings == check


@pytest.mark.parametrize(
    ("name", "retries", "restarts"),
    [
        ("no", 0, [False, False, False]),
        ("always", 0, [True, True, True]),
        ("unless-stopped", 0, [True, True, True]),
        ("on-failure", 0, [False, True, True]),
        ("on-failure", 2, [False, True, False]),
    ],
)
def test_compose_and_docker_restart_alike(name: str, retries: int, restarts: list[bool]) -> None:
    policy = RestartPolicy(name, retries)
    assert _service({"restart": f"{name}:{retries}" if retries else name}).restart == policy
    host = {"RestartPolicy": {"Name": name, "MaximumRetryCount": retries}}
    assert _container({"HostConfig": host}).restart_policy == policy
    assert [policy.applies(0, 0), policy.applies(1, 1), policy.applies(1, 2)] == restarts
