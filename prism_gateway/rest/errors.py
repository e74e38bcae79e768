"""Errors of the REST API, as google.aip.dev/193 describes them."""

import json
import math
import re
from typing import Any, Final

from google.protobuf import json_format
from google.rpc import code_pb2

from prism_contract.errors import PrismError
from prism_contract.reasons import origin_of
from prism_contract.rpc.status import DOMAIN, to_status
from prism_gateway.responses import STATUS_OF_CODE, RefusedError, Send, send_response

_ERROR_INFO: Final = "type.googleapis.com/google.rpc.ErrorInfo"
#: Codes of the errors that the gateway itself finds, by their HTTP status.
_CODE: Final = {
    401: "UNAUTHENTICATED",
    403: "PERMISSION_DENIED",
    404: "NOT_FOUND",
    408: "DEADLINE_EXCEEDED",
    413: "INVALID_ARGUMENT",
    429: "RESOURCE_EXHAUSTED",
    500: "INTERNAL",
    502: "UNAVAILABLE",
    503: "UNAVAILABLE",
}


def describe_error(error: PrismError) -> tuple[int, dict[str, Any]]:
    """Return the HTTP status of an error, and its JSON."""
    status = to_status(error)
    code = code_pb2.Code.Name(status.code) if status.code in code_pb2.Code.values() else "UNKNOWN"
    http_status = STATUS_OF_CODE.get(code, 500)
    if isinstance(error, RefusedError):
        http_status = error.status
        code = _CODE.get(http_status, "INVALID_ARGUMENT")
    details = [_to_dict(detail) for detail in status.details]
    info = next((each for each in details if "reason" in each), None)
    if info is None:  # gRPC's own errors have no details
        info = {"@type": _ERROR_INFO, "reason": code, "domain": DOMAIN}
        details.append(info)
    metadata = info.setdefault("metadata", {})
    metadata.setdefault("origin", origin_of(info["reason"], metadata))
    body = {
        "code": http_status,
        "status": code,
        "reason": info["reason"],
        # The client library explains errors of the connection, which have no message of Prism.
        "message": _name_field(error.message, error.field),
        "details": details,
    }
    for detail in details:
        for violation in detail.get("fieldViolations", ()):
            for key in ("field", "description"):
                violation[key] = _name_field(violation.get(key, ""), error.field)
    return http_status, {"error": body}


def _name_field(text: str, field: str) -> str:
    """Return a text that begins with the name of a field, with the name that the field has in JSON.

    A map key in brackets comes from the client, and is not changed: `spec.env[MY_NAME]`.
    """
    if not field or not text.startswith(field):
        return text
    path, bracket, key = field.partition("[")
    name = re.sub("_([a-z])", lambda found: found[1].upper(), path)
    return f"{name}{bracket}{key}{text[len(field) :]}"


def _to_dict(detail: Any) -> dict[str, Any]:
    try:
        return json_format.MessageToDict(detail)
    except TypeError:  # a message of a newer release
        return {"@type": detail.type_url}


async def send_api_error(send: Send, error: PrismError, *, result: bytes = b"") -> None:
    """Send an error response, with the JSON of a partial result if there is one."""
    status, body = describe_error(error)
    headers = []
    if error.retry_after_s is not None:
        headers.append((b"retry-after", str(math.ceil(error.retry_after_s)).encode()))
    if status == 401:
        headers.append((b"www-authenticate", b"Bearer"))
    text = to_text(body).encode()
    if result:  # it can be large, so it is not parsed again
        text = b'%s,"result":%s}' % (text.removesuffix(b"}"), result)
    await send_response(send, status, text, headers=headers)


def to_text(body: dict[str, Any]) -> str:
    """Return compact JSON."""
    return json.dumps(body, ensure_ascii=False, separators=(",", ":"))
