"""What clients and servers share to repeat a call: retry classes and ids (docs/adr/0285)."""

import copy
import zlib
from collections.abc import Sequence
from functools import cache
from typing import Any, Final, TypeVar

from google.protobuf.descriptor import Descriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from prism.retry.v1 import retry_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import PrismError
from prism_contract.limits import BATCH_ITEMS_MAX
from prism_contract.names import generate_id
from prism_contract.reasons import has_trait

Request = TypeVar("Request", bound=Message)

#: A node's answer to an attach: the command ran on an earlier node, so its client must repeat it.
COMMAND_INTERRUPTED: Final = "COMMAND_INTERRUPTED"
#: A node's answer to a repeated call whose result is in the log. The metadata "step" says where.
RESULT_IN_LOG: Final = "RESULT_IN_LOG"
#: The first requests of the file calls that write. Each has a request id.
FileChange = (
    pb.WriteFileRequest
    | pb.WriteFilesRequest
    | pb.WriteArchiveRequest
    | pb.MakeDirectoryRequest
    | pb.MakeLinkRequest
    | pb.MoveFileRequest
    | pb.RemoveFileRequest
)


@cache
def method_of(kind: Descriptor) -> MethodDescriptor:
    """Return the method of a request type. The type's file has exactly one such method."""
    services = kind.file.services_by_name.values()
    (method,) = (it for service in services for it in service.methods if it.input_type is kind)
    return method


def retry_class(request: Message) -> int:
    """Return the `prism.retry.v1.RetryClass` that the method of a request declares."""
    return _declared_class(request.DESCRIPTOR)


@cache
def _declared_class(kind: Descriptor) -> int:
    options: Any = method_of(kind).GetOptions()
    return options.Extensions[retry_pb2.retry_class] or retry_pb2.RETRY_CLASS_NEVER


def may_repeat(request: Message) -> bool:
    """Return whether a request may be sent again after an attempt with an unknown outcome."""
    return retry_class(request) != retry_pb2.RETRY_CLASS_NEVER


def reply_if_removed(request: Message, error: PrismError) -> Any:
    """Return an empty reply if the error only says that a removal's object is gone; else None.

    Use it only after an attempt with an unknown outcome, which may have removed the object.
    """
    is_removal = retry_class(request) == retry_pb2.RETRY_CLASS_REMOVAL
    if not is_removal or not has_trait(error.reason, "no_object"):
        return None
    return GetMessageClass(method_of(request.DESCRIPTOR).output_type)()


def with_request_id(request: Request) -> Request:
    """Return a request in which each field `request_id` is set: a copy, if one was empty.

    The connection does this for each call. Use it only to send one request in several calls.
    """
    if all(part.request_id for part in _parts_with_id(request)):
        return request
    request = copy.copy(request)
    for part in _parts_with_id(request):
        part.request_id = part.request_id or generate_id("rq")
    return request


def _parts_with_id(request: Any) -> Sequence[Any]:
    """Return the messages in a request that have the field `request_id`."""
    fields = request.DESCRIPTOR.fields_by_name
    if "request_id" in fields:
        return (request,)
    if "start" in fields and request.HasField("start"):
        return _parts_with_id(request.start)
    if "requests" in fields:
        # The server refuses a larger batch, so its ids would only cost time.
        return request.requests[:BATCH_ITEMS_MAX]  # type: ignore[no-any-return]
    return ()


def add_output(received: pb.ReceivedOutput, stream: int, data: bytes) -> None:
    """Add the next part of a command's output to the size and the checksums."""
    received.sequence += len(data)
    if stream == pb.OUTPUT_STREAM_STDERR:
        received.stderr_crc32 = zlib.crc32(data, received.stderr_crc32)
    else:
        received.stdout_crc32 = zlib.crc32(data, received.stdout_crc32)
