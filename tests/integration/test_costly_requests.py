"""Whatever a tenant sends, a control node keeps serving others."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import grpc
import psutil
import pytest
from google.protobuf.message_factory import GetMessageClass
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_control.api.access.rules import ROLES
from prism_daemon_base.caller import Role
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.tokens import described_methods

_TENANT = (("prism-project", "tenant"),)
#: Almost the limit of a spec.
_SIZE = 500_000
#: Valid values, so that a request gets past the first checks.
_VALID = {"sandbox": "one", "mode": pb.NETWORK_MODE_EGRESS, "cidr": "1.1.1.1", "name": "a"}
_STALL_MAX_S = 1.0


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlNode]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.control.call("CreateProject", name="tenant")
        cluster.control.call("CreateSandbox", _TENANT, name="one")
        yield cluster.control


def _cpu_s(node: ControlNode) -> float:
    assert node.process is not None
    return float(sum(psutil.Process(node.process.pid).cpu_times()[:2]))


@contextmanager
def _watched(node: ControlNode) -> Iterator[None]:
    """Check for how much CPU time of the node the calls of another client must wait."""
    has_ended = threading.Event()

    def watch() -> float:
        longest_s = 0.0
        while not has_ended.wait(0.01):
            began_s = _cpu_s(node)
            node.call("GetCaller")
            longest_s = max(longest_s, _cpu_s(node) - began_s)
        return longest_s

    with ThreadPoolExecutor() as threads:
        longest = threads.submit(watch)
        try:
            yield
        finally:
            has_ended.set()
    print(f"the longest wait: {longest.result():.2f} s")
    assert longest.result() < _STALL_MAX_S


def _wide_rules(number: int) -> pb.CreateSandboxRequest:
    """Return a request with the rules that take longest to check. It is refused afterwards."""
    rules = [pb.EgressRule(cidr="::/0")] * 32
    network = pb.Network(mode=pb.NETWORK_MODE_EGRESS, allow=rules)
    return pb.CreateSandboxRequest(spec=pb.SandboxSpec(network=network, devices={"": number}))


def test_batches_of_different_specs_with_wide_rules(node: ControlNode) -> None:
    request = pb.BatchCreateSandboxesRequest(requests=map(_wide_rules, range(1000)))
    with _watched(node):
        response = node.sandboxes.BatchCreateSandboxes(request, metadata=_TENANT, timeout=60)
    assert all("spec.devices" in it.message for it in response.results)


def test_thousands_of_calls_at_once(node: ControlNode) -> None:
    request = pb.UpdateSandboxRequest(sandbox="none", network=_wide_rules(0).spec.network)
    send = node.channel.unary_unary("/prism.sandbox.v1.SandboxService/UpdateSandbox")
    data = request.SerializeToString()
    with _watched(node):
        calls = [send.future(data, metadata=_TENANT, timeout=120) for _ in range(3000)]
        assert {it.code() for it in calls} == {grpc.StatusCode.NOT_FOUND}


def _encode(number: int, content: bytes) -> bytes:
    """Return a field of protobuf that has a length."""
    head = bytearray()
    for each in (number << 3 | 2, len(content)):
        rest = each
        while rest > 127:
            head.append(rest & 127 | 128)
            rest >>= 7
        head.append(rest)
    return bytes(head) + content


def _filled(descriptor: Any) -> Iterator[tuple[str, bytes]]:
    """For each text, list and map at any depth, yield a message in which it is very long."""
    valid = GetMessageClass(descriptor)()
    for name, value in _VALID.items():
        with suppress(AttributeError, TypeError):
            setattr(valid, name, value)
    base = valid.SerializeToString()
    for field in descriptor.fields:
        inner = field.message_type
        if inner is not None and inner.GetOptions().map_entry:
            entry = _encode(field.number, _encode(1, b"a0000"))[:-4]
            yield field.name, base + b"".join(b"%b%04x" % (entry, it) for it in range(_SIZE // 10))
            continue
        if field.is_repeated and (inner is not None or field.type == field.TYPE_STRING):
            item = _encode(field.number, b"")
            yield field.name, base + item * (_SIZE // len(item))
        elif field.is_repeated:
            yield field.name, base + _encode(field.number, b"\1" * _SIZE)
        if field.type == field.TYPE_STRING:
            yield field.name, base + _encode(field.number, b"/a." * (_SIZE // 3))
        elif inner is not None:
            for path, data in _filled(inner):
                yield f"{field.name}.{path}", base + _encode(field.number, data)


def test_no_long_field_of_any_request_takes_much_time(node: ControlNode) -> None:
    costs = []
    for method in list(described_methods(node.channel)):
        path = f"/{method.containing_service.full_name}/{method.name}"
        if ROLES.get(path, Role.OPERATOR) is Role.OPERATOR or method.name == "CreateToken":
            continue  # a first token would close the cluster
        for field, data in _filled(method.input_type):
            began_s = _cpu_s(node)
            with suppress(grpc.RpcError):
                list(node.channel.unary_stream(path)(data, metadata=_TENANT, timeout=0.1))
            node.call("GetCaller")
            costs.append((round(_cpu_s(node) - began_s, 2), method.name, field))
    print(len(costs), sorted(costs)[-8:])
    assert len(costs) > 200
    assert max(costs)[0] < _STALL_MAX_S
