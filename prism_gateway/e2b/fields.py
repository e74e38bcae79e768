"""Reads the fields of requests, and says which one is wrong. Writes times as E2B does."""

import hashlib
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from datetime import datetime
from typing import Any, Final, TypeGuard

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from prism_client.aio.connection import Connection
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_contract.numerals import is_integer, parse_integer
from prism_gateway.cluster import Cluster, admit_large
from prism_gateway.e2b.schema import CALLS, Call, check_fields
from prism_gateway.json_limits import parse_json
from prism_gateway.responses import LARGE_BYTES, BodyMemory, read_body

#: Enough for 256 KiB of environment variables and all metadata.
_BODY_BYTES_MAX: Final = 1024 * 1024
#: Items in a page of a list if the request has no `limit`.
_PAGE_DEFAULT: Final = 100
#: A larger `limit` is refused.
_PAGE_MAX: Final = 1000
#: Enough for a time in milliseconds.
_DIGITS_MAX: Final = 15
#: JSON can contain lone surrogates, which UTF-8 cannot encode.
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
#: Key of the ASGI scope, for the fields that the body of the request may have.
_BODY_SCHEMA_KEY: Final = "prism.e2b.fields"
#: Key of the ASGI scope, for an `ExitStack` that ends with the handler. `charge` removes it.
_UNTIL_ANSWERED_KEY: Final = "prism.e2b.until_answered"


def route(call: str, handler: Callable[[Request], Awaitable[Response]]) -> Route:
    """Return the route for a method and a path. It refuses fields not in the schema."""
    method, path = call.split()
    schema = CALLS.get(call.replace(":path", ""), Call())

    async def answer(request: Request) -> Response:
        check_fields(request.query_params, schema.query)
        request.scope[_BODY_SCHEMA_KEY] = schema.body
        with ExitStack() as until_answered:
            request.scope[_UNTIL_ANSWERED_KEY] = until_answered
            return await handler(request)

    return Route(path, answer, methods=[method])


def charge(request: Request, cluster: Cluster, connection: Connection) -> None:
    """Count a request for the limit of requests until its handler ends, unless it counts already.

    Raises:
        TooManyCallsError: The token or the project has too many requests in progress.
    """
    if (until_answered := request.scope.pop(_UNTIL_ANSWERED_KEY, None)) is not None:
        until_answered.enter_context(cluster.charge(connection))


async def read_fields(request: Request, connection: Connection) -> dict[str, Any]:
    """Return the JSON object in the body of a request to the REST API.

    Raises:
        InvalidArgumentError: It has a field that the schema of the call refuses.
        UnauthenticatedError: It is large, and the token of the connection is wrong.
    """
    body = await read_body(request.receive, _BODY_BYTES_MAX)
    if len(body) > LARGE_BYTES:
        with BodyMemory() as memory:
            memory.resize(len(body))
            await admit_large(connection)
    fields = parse_object(body)
    check_fields(fields, request.scope[_BODY_SCHEMA_KEY])
    return fields


def request_id_of(headers: Mapping[str, str]) -> str:
    """Return the request id for the header `Idempotency-Key`; empty without this header."""
    key = headers.get("idempotency-key", "")
    return f"e2b-{hashlib.sha256(key.encode()).hexdigest()}" if key else ""


def parse_object(body: bytes) -> dict[str, Any]:
    """Return the JSON object in the body of a request; an empty one if there is no body.

    Raises:
        InvalidArgumentError: The body is something else, or has too many values.
    """
    if not body:
        return {}
    value = parse_json(body)
    if not isinstance(value, dict):
        raise InvalidArgumentError("the body is not a JSON object")
    return value


def _is_text(value: object) -> TypeGuard[str]:
    return isinstance(value, str) and (value.isascii() or not _SURROGATE.search(value))


def get_text(fields: Mapping[str, Any], name: str, default: str = "") -> str:
    """Return a field that is text.

    Raises:
        InvalidArgumentError: The value has another type, or is not valid.
    """
    value = fields.get(name)
    if value is None:
        return default
    if not _is_text(value):
        raise InvalidArgumentError(f"{name}: must be text", field=name)
    return value


def get_flag(fields: Mapping[str, Any], name: str) -> bool | None:
    """Return a field that is true or false; None if it is missing.

    Raises:
        InvalidArgumentError: The value has another type, or is not valid.
    """
    value = fields.get(name)
    if value is not None and not isinstance(value, bool):
        raise InvalidArgumentError(f"{name}: must be true or false", field=name)
    return value


def get_number(fields: Mapping[str, Any], name: str, least: int, most: int) -> int | None:
    """Return a field that is an integer in a range; None if it is missing.

    Raises:
        InvalidArgumentError: The value has another type, or is not valid.
    """
    value = fields.get(name)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
        raise InvalidArgumentError(
            f"{name}: {shorten(str(value))} is not a number from {least} to {most}", field=name
        )
    return value


def get_texts(fields: Mapping[str, Any], name: str) -> dict[str, str]:
    """Return a field that is an object whose values are text.

    Raises:
        InvalidArgumentError: The value has another type, or is not valid.
    """
    value = fields.get(name)
    if value is None:
        return {}
    if not isinstance(value, dict) or not all(map(_is_text, (*value, *value.values()))):
        raise InvalidArgumentError(f"{name}: must be an object whose values are text", field=name)
    return value


def get_list(fields: Mapping[str, Any], name: str) -> list[str]:
    """Return a field that is a list of texts; an empty one if it is missing.

    Raises:
        InvalidArgumentError: The value has another type, or is not valid.
    """
    value = fields.get(name)
    if value is None:
        return []
    if not isinstance(value, list) or not all(map(_is_text, value)):
        raise InvalidArgumentError(f"{name}: must be a list of texts", field=name)
    return value


def get_object(fields: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return a field that is an object; an empty one if it is missing.

    Raises:
        InvalidArgumentError: The value has another type, or is not valid.
    """
    value = fields.get(name)
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise InvalidArgumentError(f"{name}: must be an object", field=name)
    return value


def parse_count(parameters: Mapping[str, str], name: str) -> int | None:
    """Return a parameter of a URL that is a number; None if it is missing.

    Raises:
        InvalidArgumentError: The value has another type, or is not valid.
    """
    text = parameters.get(name)
    if text is not None and (not is_integer(text) or len(text) > _DIGITS_MAX):
        raise InvalidArgumentError(f"{name}: {shorten(text)} is not a number", field=name)
    return None if text is None else parse_integer(text)


def parse_limit(parameters: Mapping[str, str]) -> int:
    """Return the size of a page.

    Raises:
        InvalidArgumentError: It is not a number from 1 to 1000.
    """
    text = parameters.get("limit") or str(_PAGE_DEFAULT)
    if not is_integer(text) or len(text) > 4 or not 1 <= parse_integer(text) <= _PAGE_MAX:
        raise InvalidArgumentError(f"limit: use a number from 1 to {_PAGE_MAX}", field="limit")
    return parse_integer(text)


def format_time(time: datetime) -> str:
    """Return a time in UTC as E2B writes it."""
    return time.isoformat().replace("+00:00", "Z")
