"""The spec of a sandbox: what is refused, how it is stored, and which nodes can run it."""

from typing import Any

import pytest
from google.protobuf import duration_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_contract import limits
from prism_contract.errors import InvalidArgumentError
from prism_contract.rpc.status import RemoteError, to_status
from prism_contract.specs import inherit
from prism_control.api.sandboxes import specs
from prism_control.calls import validation
from prism_control.encoding.rows import spec_proto
from prism_control.scheduler.views import shape_of
from prism_daemon_base.capabilities import Capability

Spec = sandbox_pb2.SandboxSpec
LIMITS = sandbox_pb2.Limits.DESCRIPTOR.fields
INVALID_PATHS = ("data", "/x/../../etc", "/", "/proc", "//sys//fs", "/x\n", "/" + "x" * 2000)


def parse(spec: Spec) -> Any:
    return specs.parse_create(sandbox_pb2.CreateSandboxRequest(spec=spec))[0]


def limit(**amounts: int) -> Spec:
    return Spec(limits=sandbox_pb2.Limits(**amounts))


def seconds(value: int, nanos: int = 0) -> duration_pb2.Duration:
    return duration_pb2.Duration(seconds=value, nanos=nanos)


def egress(**fields: Any) -> Spec:
    return Spec(network={"mode": sandbox_pb2.NETWORK_MODE_EGRESS, **fields})


WRONG_IMAGE_MOUNTS: list[dict[str, Any]] = [
    *({"image": name} for name in ("host", "other.17//data", "snapshot://other.17/data", "@1")),
    *({"subpath": path} for path in ("a/../..", "a\0b", "x" * 1025)),
    {"seal": True},
    {"path": "/proc/x"},
]
HIDING_HOSTS: tuple[dict[str, Any], ...] = (
    {"mounts": [{"path": "/etc/hosts", "file": True, "seal": True}]},
    {"volumes": [{"name": "a", "path": "/etc/"}]},
    {"tmpfs": [{"path": "/etc"}]},
)
WRONG_ULIMITS = (("x", 1, 1), ("cpu", 2, 1), ("cpu", -1, 1), ("cpu", -2, -1), ("nofile", 1, -1))


def volumes(*texts: str) -> Spec:
    parts = (text.split(":") for text in texts)
    return Spec(volumes=[{"name": name, "path": path} for name, path in parts])


@pytest.mark.parametrize(
    ("spec", "field"),
    [
        *((Spec(image=name), "spec.image") for name in ("../etc", "a//b", "-x", "é", "x" * 99_999)),
        (Spec(runtime="no name"), "spec.runtime"),
        (Spec(parent={"sandbox_id": "web"}), "spec.parent.sandbox_id"),
        (Spec(parent={"sandbox_id": "sb-" + "0" * 20, "step": -1}), "spec.parent.step"),
        (Spec(priority=-1001), "spec.priority"),
        (Spec(on_node_loss=9), "spec.on_node_loss"),  # type: ignore[arg-type]
        (Spec(default_on_node_loss=9), "spec.default_on_node_loss"),  # type: ignore[arg-type]
        (limit(cpu_millicores=-1), "spec.limits.cpu_millicores"),
        (limit(reserved_cpu_millicores=2**62), "spec.limits.reserved_cpu_millicores"),
        (limit(reserved_memory_bytes=2**62), "spec.limits.reserved_memory_bytes"),
        (limit(memory_bytes=2**63 - 1), "spec.limits.memory_bytes"),
        (limit(disk_bytes=limits.DISK_BYTES_MIN - 1), "spec.limits.disk_bytes"),
        (limit(processes_max=1), "spec.limits.processes_max"),
        (limit(open_files_max=15), "spec.limits.open_files_max"),
        (limit(output_bytes_per_second=1023), "spec.limits.output_bytes_per_second"),
        (Spec(env={"A=B": "x"}), "spec.env"),
        (Spec(env={"A": "x" * limits.ENV_BYTES_MAX}), "spec.env"),
        (Spec(labels={f"k{i}": "" for i in range(65)}), "spec.labels"),
        (Spec(node_selector={"a": "b c"}), "spec.node_selector"),
        (Spec(ttl=seconds(-1)), "spec.ttl"),
        (Spec(ttl=seconds(0, 999_999)), "spec.ttl"),
        (Spec(ttl=seconds(2**62)), "spec.ttl"),
        (Spec(idle_timeout=seconds(0, -1)), "spec.idle_timeout"),
        (Spec(on_idle="ON_IDLE_STOP"), "spec.on_idle"),
        (Spec(devices={"gpu": 1}), "spec.devices"),
        (Spec(devices={"a.b/c": 0}), "spec.devices"),
        (Spec(devices={"a.b/c": 2**62}), "spec.devices"),
        (Spec(devices={f"a.b/c{number}": 1 for number in range(17)}), "spec.devices"),
        (Spec(start_command={}), "spec.start_command"),  # the image host has no command
        (Spec(start_command={"args": ["a\0b"]}), "spec.start_command.args"),
        (Spec(start_command={"args": ["x" * 40_000]}), "spec.start_command.args"),
        (Spec(network={"mode": 7}), "spec.network.mode"),
        (Spec(network={"allow": [{"cidr": "1.1.1.1"}]}), "spec.network.mode"),
        (egress(allow=[{"cidr": "1.1.1.1"}] * 33), "spec.network.allow"),
        (egress(allow=[{"cidr": "fe80::/10"}]), "spec.network.allow[0].cidr"),
        (egress(allow=[{"cidr": "1.1.1.1"}, {}]), "spec.network.allow[1].cidr"),
        (egress(allow_dns=[{"name": "a"}] * 33), "spec.network.allow_dns"),
        (egress(allow_dns=[{"name": "a b"}]), "spec.network.allow_dns[0].name"),
        (egress(allow_dns=[{"name": "a", "protocol": 9}]), "spec.network.allow_dns[0].protocol"),
        (
            egress(allow_dns=[{"name": "a", "ports": [{"last": 5}]}]),
            "spec.network.allow_dns[0].ports",
        ),
        *((volumes(f"a:{path}"), "spec.volumes") for path in INVALID_PATHS),
        (volumes("../a:/x"), "spec.volumes"),
        *((Spec(mounts=[{"path": path}]), "spec.mounts") for path in INVALID_PATHS),
        (Spec(mounts=[{"path": "/x/"}], volumes=volumes("a:/x").volumes), "spec.mounts"),
        (Spec(mounts=[{"path": "/x", "file": True}]), "spec.mounts"),
        (Spec(mounts=[{"path": f"/{number}"} for number in range(65)]), "spec.mounts"),
        (Spec(mounts=[{"path": "/x", "subpath": "y"}]), "spec.mounts"),
        *(
            (Spec(mounts=[{"path": "/x", "image": "data"} | wrong]), "spec.mounts")
            for wrong in WRONG_IMAGE_MOUNTS
        ),
        (Spec(mounts=[{"path": f"/{it}", "image": "data"} for it in range(17)]), "spec.mounts"),
        *((Spec(tmpfs=[{"path": path}]), "spec.tmpfs") for path in INVALID_PATHS),
        *(
            (Spec(tmpfs=[{"path": "/x", name: value}]), "spec.tmpfs")
            for name, value in (("size_bytes", -1), ("mode", 0o10000), ("uid", 65_536))
        ),
        (Spec(tmpfs=[{"path": "/x"}], mounts=[{"path": "/x/"}]), "spec.mounts"),
        (Spec(seal=True), "spec.seal"),
        (Spec(cap_drop=["FLY"]), "spec.cap_drop"),
        (Spec(cap_drop=["ALL"], cap_add=["SYS_ADMIN"]), "spec.cap_add"),
        *(
            (Spec(ulimits=[{"name": name, "soft": soft, "hard": hard}]), "spec.ulimits")
            for name, soft, hard in WRONG_ULIMITS
        ),
        *(
            (Spec(extra_hosts=[{"name": name, "address": address}]), "spec.extra_hosts")
            for name, address in (("a\nb", "10.0.0.1"), ("a", "b"), ("a", "fe80::1%\n"))
        ),
        *(
            (Spec(extra_hosts=[{"name": "a", "address": "::1"}], **mount), "spec.extra_hosts")
            for mount in HIDING_HOSTS
        ),
        *((Spec(hostname=name), "spec.hostname") for name in ("a\nb", "a b", "a" * 65)),
        (Spec(stop_grace_period=seconds(301)), "spec.stop_grace_period"),
        (limit(shm_size_bytes=-1), "spec.limits.shm_size_bytes"),
        (volumes("a:/x", "b:/x/"), "spec.volumes"),
        (volumes(*(f"a:/{number}" for number in range(17))), "spec.volumes"),
        (Spec(labels={f"label-{number}": "x" * 60 for number in range(10_000)}), "spec"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_error_for_a_value_out_of_range_names_the_field(spec: Spec, field: str) -> None:
    with pytest.raises(InvalidArgumentError) as caught:
        parse(spec)
    assert caught.value.field == field
    # The field is also in the gRPC status, which must be small enough for the trailers.
    status = to_status(caught.value)
    assert RemoteError(status).field == field
    assert status.ByteSize() < 4000


@pytest.mark.parametrize(
    "name",
    ["memory_bytes", "processes_max", "open_files_max", "output_bytes_per_second"],
)
def test_update_refuses_limits_that_are_too_low_or_cannot_change(name: str) -> None:
    with pytest.raises(InvalidArgumentError, match=f"^limits.{name}: "):
        specs.parse_new_limits(sandbox_pb2.Limits(**{name: 1}))


def test_equivalent_specs_are_stored_in_one_form() -> None:
    assert parse(Spec(network={"mode": sandbox_pb2.NETWORK_MODE_NONE})) == parse(Spec())
    assert not spec_proto(parse(Spec())).HasField("network")
    given = egress(
        allow=[
            {"cidr": "10.1.2.3", "ports": [{"first": 9}, {"first": 8}]},
            {"cidr": "2001:DB8:0::7"},
        ],
        allow_dns=[{"name": "*.EXAMPLE.org.", "protocol": sandbox_pb2.TRANSPORT_PROTOCOL_TCP}],
    )
    stored = egress(
        allow=[
            {"cidr": "10.1.2.3/32", "ports": [{"first": 8, "last": 9}]},
            {"cidr": "2001:db8::7/128"},
        ],
        allow_dns=[{"name": "*.example.org", "protocol": sandbox_pb2.TRANSPORT_PROTOCOL_TCP}],
    )
    assert spec_proto(parse(given)).network == stored.network
    main = Spec(start_command={"args": ["--port", "80"], "stateless": True})
    assert spec_proto(parse(main)).start_command == main.start_command
    # Outer directories come first.
    found = parse(volumes("a:/x/y/", "b://x/./", "a:/data")).volumes
    assert [each.path for each in found] == ["/data", "/x", "/x/y"]


def test_every_field_of_a_spec_is_stored() -> None:
    """A new field needs a value here, and a check in `specs.py`; otherwise it would be lost."""
    amounts = {field.name: 2**26 if "bytes" in field.name else 64 for field in LIMITS}
    given = Spec(
        image="a",
        limits=amounts,
        env={"A": "1"},
        labels={"a": "b"},
        ttl=seconds(1),
        idle_timeout=seconds(2),
        on_idle="ON_IDLE_STOP",
        runtime="namespaces",
        on_node_loss="ON_NODE_LOSS_RESCHEDULE",
        priority=1,
        node_selector={"c": "d"},
        network=egress().network,
        start_command={},
        volumes=[{"name": "v", "path": "/v", "size_bytes": limits.VOLUME_BYTES_DEFAULT}],
        parent={"sandbox_id": "sb-" + "0" * 20, "step": 1},
        mounts=[{"path": "/m", "seal": True, "no_copy": True, "file": True}],
        secrets=[{"name": "S", "env": "S"}],
        on_preemption="ON_PREEMPTION_DELETE",
        devices={"a.b/c": 1},
        downloads="record:a",
        privileged=True,
        without_memory=True,
        history=seconds(3),
        history_output_bytes=0,
        mark_port=7000,
        model="https://a.b",
        repeat_with_network=True,
        read_only=True,
        seal=True,
        tmpfs=[{"path": "/t", "size_bytes": 1, "mode": 0, "uid": 1, "gid": 2, "executable": True}],
        cap_drop=["ALL"],
        cap_add=["SYS_ADMIN"],
        no_new_privileges=True,
        ulimits=[{"name": "stack", "soft": 1, "hard": -1, "or_less": True}],
        hostname="Front.test",
        extra_hosts=[{"name": "db", "address": "::1"}],
        stop_grace_period=seconds(0),
    )
    not_stored = ("reset", "default_on_node_loss", "unprotected_reason")
    assert len(given.ListFields()) == len(Spec.DESCRIPTOR.fields) - len(not_stored)
    assert spec_proto(parse(given)) == given


@pytest.mark.parametrize(
    "spec",
    [
        Spec(read_only=True),
        Spec(tmpfs=[{"path": "/t"}]),
        Spec(cap_drop=["NET_RAW"]),
        Spec(no_new_privileges=True),
        Spec(hostname="a"),
        Spec(ulimits=[{"name": "core"}]),
        Spec(extra_hosts=[{"name": "a", "address": "10.0.0.1"}]),
        Spec(stop_grace_period=seconds(0)),
        limit(shm_size_bytes=1),
    ],
    ids=lambda spec: spec.ListFields()[0][0].name,
)
def test_an_agent_that_would_ignore_an_option_does_not_get_the_sandbox(spec: Spec) -> None:
    assert shape_of(parse(spec)).capabilities == (Capability.HARDENING,)


def test_a_copy_adds_to_the_hardening_of_its_original() -> None:
    original = Spec(read_only=True, seal=True, cap_drop=["ALL"], cap_add=["CHOWN", "KILL"])
    original.ulimits.add(name="cpu", soft=1, hard=1)
    original.tmpfs.add(path="/t")
    changes = Spec(cap_drop=["cap_kill"], tmpfs=[{"path": "/t/", "size_bytes": 5}])
    changes.ulimits.add(name="cpu", soft=2, hard=2)
    copy = spec_proto(parse(inherit(original, changes)))
    assert copy.read_only
    assert not copy.seal
    assert copy.cap_add == ["CHOWN"]
    assert copy.ulimits == changes.ulimits
    assert [it.size_bytes for it in copy.tmpfs] == [5]


def test_unchecked_bytes_do_not_reach_the_agent_and_the_order_of_variables_is_ignored() -> None:
    def encoded(*names: str) -> bytes:
        return b"".join(Spec(env={name: "1"}).SerializeToString() for name in names)

    unknown = b"\xf8\x3e\x01"  # field 1007
    in_command = bytes([Spec.START_COMMAND_FIELD_NUMBER << 3 | 2, len(unknown)]) + unknown
    given = Spec.FromString(encoded(*"ABCDEFGH") + unknown + in_command)
    plain = Spec.FromString(encoded(*"HGFEDCBA"))
    for each in (given, plain):
        each.start_command.args.append("true")
    assert parse(given) == parse(plain)


def test_fingerprint_ignores_request_id_waiting_and_order_of_maps() -> None:
    def fingerprint(env: dict[str, str], **fields: Any) -> bytes:
        request = sandbox_pb2.CreateSandboxRequest(spec=Spec(env=env), **fields)
        found = specs.parse_create(request)[1]
        assert found == validation.fingerprint(request, "wait_until")  # whether cached or not
        return found

    env = {f"K{i}": "v" for i in range(50)}
    same = fingerprint(dict(reversed(env.items())), request_id="b", wait_until="WAIT_UNTIL_READY")
    assert same == fingerprint(env, request_id="a")
    assert len({same, fingerprint(env, name="web"), fingerprint({**env, "K1": "w"})}) == 3


def test_error_for_a_negative_limit_names_the_minimum() -> None:
    with pytest.raises(InvalidArgumentError, match="must be 1m to"):
        parse(limit(cpu_millicores=-5))


def test_sandboxes_from_the_same_step_share_one_spec() -> None:
    spec = parse(Spec())
    first, second = (specs.with_parent(spec, f"sb-{'0' * 20}", 1) for _ in range(2))
    assert first is not spec
    assert first is second
