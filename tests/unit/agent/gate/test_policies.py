"""No method of a node reaches a sandbox without a policy of the gate."""

from collections.abc import Iterator

from google.protobuf.descriptor import Descriptor, MethodDescriptor
from prism.agent.v1 import agent_pb2, steps_pb2
from prism.direct.v1 import direct_pb2
from prism.image.v1 import image_pb2
from prism.snapshot.v1 import files_pb2, snapshot_pb2

from prism_agent.api.execs import AgentService
from prism_agent.api.images import ImageService
from prism_agent.api.snapshot_files import SnapshotFileService
from prism_agent.api.snapshots import SnapshotService
from prism_agent.api.steps import StepService
from prism_agent.gate.policies import POLICIES

_SERVICES = (
    (agent_pb2, AgentService),
    (direct_pb2, AgentService),
    (image_pb2, ImageService),
    (files_pb2, SnapshotFileService),
    (snapshot_pb2, SnapshotService),
    (steps_pb2, StepService),
)


def _names_sandbox(message: Descriptor) -> bool:
    start = message.fields_by_name.get("start")
    fields = (start.message_type if start and start.message_type else message).fields_by_name
    return bool({"sandbox", "sandbox_id", "sandbox_ids"} & {*fields})


def _methods() -> Iterator[MethodDescriptor]:
    """Yield the methods that a node implements itself, unlike the generated base classes."""
    for module, kind in _SERVICES:
        for service in module.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                handler = getattr(kind, method.name, None)
                if handler is not None and handler.__module__.startswith("prism_agent."):
                    yield method


def test_each_method_that_names_a_sandbox_has_a_policy() -> None:
    assert {it.name for it in _methods() if _names_sandbox(it.input_type)} == POLICIES.keys()
