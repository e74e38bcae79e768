"""The values of options, their errors, and what a copy of a sandbox inherits."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import typer
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox.create import request, spec_file
from prism_client import AsyncPrism, AsyncSandbox, AsyncSecrets
from prism_client.aio import options
from prism_client.aio.results import ExecTimeoutError, Result, check_time_limits
from prism_client.options.apply import name_option
from prism_client.spec_texts import describe_mount, parse_mount
from prism_contract.errors import InvalidArgumentError
from prism_contract.specs import inherit


@pytest.mark.parametrize("value", [1.5, True, [1]], ids=str)
def test_a_priority_of_a_wrong_type_in_a_file_is_a_usage_error(tmp_path: Path, value: Any) -> None:
    file = tmp_path / "sandbox.json"
    file.write_text(json.dumps({"priority": value}))
    with pytest.raises(typer.BadParameter, match="priority: "):
        spec_file.read_specs(str(file))


_ORIGINAL: Any = {
    "on_preemption": "delete", "priority": 5, "privileged": True,
    "start_command": True, "wake_on_request": True, "allow_dns": ["a.b:1"], "ttl": 9, "cpu": 2,
    "env": {"A": "1", "B": "2"}, "secrets": ["A"],
}  # fmt: skip


def test_each_inherited_option_can_return_to_its_default() -> None:
    original = options.make_request("host", _ORIGINAL).spec
    defaults: Any = {
        "on_preemption": "keep",
        "priority": "normal",
        "privileged": False,
        "start_command": False,
        "wake_on_request": False,
        "allow": [],
        "reset": ["ttl", "cpu", "env.A", "secrets"],
    }

    def copy_with(given: Any) -> pb.SandboxSpec:
        return inherit(original, options.make_request("host", given).spec)

    assert copy_with({}) == original
    assert copy_with(defaults) == pb.SandboxSpec(limits={}, env={"B": "2"})
    assert copy_with({"reset": [*_ORIGINAL]}) == pb.SandboxSpec(limits={})
    with pytest.raises(InvalidArgumentError, match="'tll' is not an inherited option"):
        copy_with({"reset": ["tll"]})
    flags = request.make_request(
        {"network": "none", "priority": 0, "on_node_loss": "lost", "reset": ["ttl"]}
    )
    copy = inherit(original, flags.spec)
    assert not {"network", "priority", "ttl"} & {field.name for field, _ in copy.ListFields()}
    assert copy.on_node_loss == pb.ON_NODE_LOSS_LOST


def test_errors_name_the_options_of_the_sdk() -> None:
    for field in set(pb.Limits.DESCRIPTOR.fields_by_name) - {"open_files_max"}:
        for place in ("spec.limits", "limits"):
            option = name_option(f"{place}.{field}: must be 1").removesuffix(": must be 1")
            assert option in options.SandboxOptions.__annotations__
    assert name_option("sandbox a: has no disk") == "sandbox a: has no disk"
    for name in ("cpu", "reserved_cpu", "memory", "ttl"):
        with pytest.raises(InvalidArgumentError, match=f"^{name}: "):
            options.make_request("host", {name: "x"})


@pytest.mark.parametrize(
    ("text", "image", "path", "subpath"),
    [
        ("data:/data", "data", "/data", ""),
        ("localhost:5000/team/data:v1:/data", "localhost:5000/team/data:v1", "/data", ""),
        ("snapshot://task:/tests:subpath=/repo/a:/b", "snapshot://task", "/tests", "/repo/a:/b"),
        ("/cache:nocopy", "", "/cache", ""),
    ],
)
def test_a_mount_is_an_image_with_a_path_or_only_a_path(
    text: str, image: str, path: str, subpath: str
) -> None:
    mount = parse_mount(text)
    assert mount.image == image
    assert mount.path == path
    assert mount.subpath == subpath
    assert describe_mount(mount) == text


@pytest.mark.parametrize("text", ["data", "data:v1", "snapshot://task", "data:/data:rw", ":/data"])
def test_other_mounts_are_refused(text: str) -> None:
    with pytest.raises(InvalidArgumentError, match="IMAGE:PATH"):
        parse_mount(text)


async def test_a_text_is_not_taken_as_a_list_of_its_letters() -> None:
    sandbox = AsyncSandbox(Mock(), pb.Sandbox())
    for call in (
        lambda: sandbox.update(allow_dns="mirror"),
        lambda: sandbox.update(allow="10.0.0.1"),
        lambda: sandbox.commit("app", changes="USER app"),
        lambda: AsyncSecrets(Mock()).create("KEY", "value", hosts="mirror"),
        lambda: AsyncPrism("127.0.0.1:1").compose(profiles="debug").__aenter__(),
    ):
        with pytest.raises(TypeError, match="must be in a list"):
            await call()


async def test_the_error_for_a_secret_of_a_wrong_type_does_not_show_the_secret() -> None:
    value: Any = b"hunter2"
    with pytest.raises(TypeError) as raised:
        await AsyncSecrets(Mock()).create("KEY", value)
    assert "hunter2" not in str(raised.value)


def test_only_the_inherited_start_command_stays_stateless() -> None:
    original = options.make_request("host", {"start_command": ["a"], "stateless": True}).spec
    assert inherit(original, pb.SandboxSpec()).start_command.stateless
    changes = options.make_request("host", {"start_command": ["b"]}).spec
    assert not inherit(original, changes).start_command.stateless


@pytest.mark.parametrize(
    ("name", "value"), [("ready_timeout", 5), ("stateless", False), ("history", float("-inf"))]
)
def test_the_error_names_the_option_that_was_given(name: str, value: float) -> None:
    with pytest.raises(InvalidArgumentError, match=f"^{name}: "):
        options.make_request("host", {name: value})


def test_a_mount_of_a_copy_replaces_the_volume_at_its_path() -> None:
    original = pb.SandboxSpec(volumes=[{"name": "data", "path": "/data"}])
    changes = pb.SandboxSpec(mounts=[{"image": "data:v1", "path": "/data"}])
    assert inherit(original, changes) == changes


def test_an_output_rate_below_a_megabyte_needs_no_unit() -> None:
    limits = options.make_request("host", {"output_rate": "500000"}).spec.limits
    assert limits.output_bytes_per_second == 500_000


@pytest.mark.parametrize(
    ("name", "value"),
    [("near", 1), ("start_command", ["sleep", 1]), ("mounts", [Path("/a")]), ("secrets", [1])],
)
def test_the_error_for_a_text_of_a_wrong_type_names_the_option(name: str, value: Any) -> None:
    with pytest.raises(TypeError, match=f"^{name}: "):
        options.make_request("host", {name: value})


@pytest.mark.parametrize(
    ("name", "value"),
    [("tmpfs", {"/a": "size=1m"}), ("secrets", {"KEY": "VARIABLE"}), ("cap_add", True)],
)
def test_a_dictionary_or_a_switch_is_not_a_list(name: str, value: Any) -> None:
    with pytest.raises(TypeError, match=f"^{name}: must be a list"):
        options.make_request("host", {name: value})


def test_the_port_of_a_ready_check_keeps_all_its_digits() -> None:
    given: Any = {"start_command": True, "ready_check": "0000008080"}
    assert options.make_request("host", given).spec.start_command.ready_port == 8080
    with pytest.raises(InvalidArgumentError, match=r"^ready_check: .*out of range"):
        options.make_request("host", given | {"ready_check": 12345678901})


def test_a_public_port_is_a_whole_number() -> None:
    given: Any = {"public_ports": [80.0]}
    with pytest.raises(TypeError, match="whole number"):
        options.make_request("host", given)


async def test_no_command_starts_if_its_input_cannot_be_sent() -> None:
    with pytest.raises(InvalidArgumentError, match=r"^input: "):
        await AsyncSandbox(Mock(), pb.Sandbox()).exec("cat > file", input="\ud83d")


def test_a_sandbox_can_claim_a_timeout_of_a_command_that_has_none() -> None:
    with pytest.raises(ExecTimeoutError):
        check_time_limits(Result(137, reason="TIMEOUT"), None)


@pytest.mark.parametrize("path", ["/data/", "//data"])
def test_changes_of_a_copy_need_not_be_written_as_the_original_stores_them(path: str) -> None:
    original = pb.SandboxSpec(
        volumes=[{"name": "old", "path": "/data"}], secrets=[{"name": "KEY", "env": "KEY"}]
    )
    changes = pb.SandboxSpec(volumes=[{"name": "new", "path": path}], secrets=[{"name": "KEY"}])
    assert inherit(original, changes) == changes
