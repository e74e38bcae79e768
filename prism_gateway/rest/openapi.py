"""Describes the REST API in OpenAPI 3.1, from the descriptors and the comments of the protos."""

import functools
import json
import re
from collections.abc import Iterator
from importlib import resources
from typing import Any, Final

import prism
from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor

from prism_contract import __version__
from prism_gateway.rest.routes import VARIABLE, Route, read_routes
from prism_gateway.rest.shapes import is_map

Schema = dict[str, Any]

_JSON: Final = "application/json"
_BYTES: Final = "application/octet-stream"
_EVENTS: Final = "text/event-stream"
#: The schema of a raw body. Client generators turn it into a Blob or a stream.
_RAW: Final = {"type": "string", "format": "binary", "contentMediaType": _BYTES}
#: Protobuf's own messages, as its JSON mapping has them.
_WELL_KNOWN: Final[dict[str, Schema]] = {
    "google.protobuf.Timestamp": {"type": "string", "format": "date-time"},
    "google.protobuf.Duration": {
        "type": "string",
        "pattern": r"^-?[0-9]+(\.[0-9]{1,9})?s$",
        "examples": ["3600s"],
    },
    "google.protobuf.Empty": {"type": "object"},
}
_SCALARS: Final[dict[int, Schema]] = {
    FieldDescriptor.TYPE_STRING: {"type": "string"},
    FieldDescriptor.TYPE_BYTES: {"type": "string", "contentEncoding": "base64"},
    FieldDescriptor.TYPE_BOOL: {"type": "boolean"},
    FieldDescriptor.TYPE_INT32: {"type": "integer", "format": "int32"},
    FieldDescriptor.TYPE_UINT32: {"type": "integer", "format": "int64", "minimum": 0},
    FieldDescriptor.TYPE_INT64: {"type": "integer", "format": "int64"},
    FieldDescriptor.TYPE_DOUBLE: {"type": "number", "format": "double"},
}
_TEXT: Final = {"type": "string"}
_DETAIL: Final[Schema] = {
    "type": "object",
    "required": ["@type"],
    "properties": {
        "@type": _TEXT,
        "reason": _TEXT,
        "domain": _TEXT,
        "metadata": {"type": "object", "additionalProperties": _TEXT},
        "retryDelay": _WELL_KNOWN["google.protobuf.Duration"],
        "fieldViolations": {
            "type": "array",
            "items": {"type": "object", "properties": {"field": _TEXT, "description": _TEXT}},
        },
    },
}
_ERROR: Final[Schema] = {
    "description": "An error, as google.aip.dev/193 describes it.",
    "type": "object",
    "required": ["error"],
    "properties": {
        "error": {
            "type": "object",
            "required": ["code", "status", "reason", "message", "details"],
            "properties": {
                "code": {"type": "integer", "description": "The HTTP status."},
                "status": {"type": "string", "description": "Name of a google.rpc.Code."},
                "reason": {
                    "type": "string",
                    "description": "Stable code for programs, such as FILE_NOT_FOUND.",
                },
                "message": {"type": "string", "description": "Explanation for people."},
                "details": {
                    "type": "array",
                    "description": "ErrorInfo, BadRequest and RetryInfo of google.rpc.",
                    "items": _DETAIL,
                },
            },
        },
        "result": {"type": "object", "description": "What an incomplete search has found."},
    },
}
_END: Final[Schema] = {
    "description": "The last event of a stream that is complete.",
    "type": "object",
    "required": ["end"],
    "properties": {"end": {"type": "boolean", "description": "Always true."}},
}
_PARAMETERS: Final[dict[str, Schema]] = {
    "Project": {
        "name": "Prism-Project",
        "in": "header",
        "description": "Name of the project to which the call applies. Default: that of the token.",
        "schema": {"type": "string", "pattern": "^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$"},
    },
    "Region": {
        "name": "Prism-Region",
        "in": "header",
        "description": "Name of the region that serves the call. Default: that of the gateway.",
        "schema": {"type": "string", "pattern": "^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$"},
    },
    "Timeout": {
        "name": "Prism-Timeout",
        "in": "header",
        "description": "Limit for the call in seconds. Default: 30; 600 for calls that use a "
        "sandbox or copy disks.",
        "schema": {"type": "integer", "minimum": 1, "maximum": 3600},
    },
    "AllowPartial": {
        "name": "Prism-Allow-Partial",
        "in": "header",
        "description": "With true, an incomplete search has the status 200 and a `warning`. "
        "Otherwise it is an error, whose body has the response as `result`.",
        "schema": {"type": "boolean"},
    },
    "KnownRecoveries": {
        "name": "Prism-Known-Recoveries",
        "in": "header",
        "description": "A call that uses a sandbox fails if a recovery after this many "
        "has lost something, such as a program in the background.",
        "schema": {"type": "integer", "minimum": 0},
    },
    "LastEvent": {
        "name": "Last-Event-ID",
        "in": "header",
        "description": "Continue after the event with this `id`, where the stream has ids.",
        "schema": {"type": "string", "pattern": "^[0-9]+$"},
    },
}
_ABOUT: Final = """\
The same API as over gRPC. Streams are server-sent events: `data` is the JSON of one message, and \
the last event is `end` or `error`."""


@functools.cache
def describe_api() -> bytes:
    """Return the description as JSON."""
    routes = list(read_routes())
    writer = _Writer(routes)
    paths: dict[str, Schema] = {}
    for route in routes:
        path = VARIABLE.sub(lambda found: f"{{{_last(found[1])}}}", route.template)
        paths.setdefault(path, {})[route.http_method.lower()] = writer.describe_route(route)
    document: Schema = {
        "openapi": "3.1.0",
        "info": {"title": "Prism", "version": __version__, "description": _ABOUT},
        "servers": [{"url": "/"}],
        "security": [{"token": []}, {}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "parameters": _PARAMETERS,
            "responses": {
                "Error": {
                    "description": "The call has failed.",
                    "content": {_JSON: {"schema": _reference("ErrorResponse")}},
                }
            },
            "schemas": dict(sorted(writer.schemas.items())),
        },
    }
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode()


def _reference(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


def _last(name: str) -> str:
    """Return the name of a field without those of the messages around it."""
    return name.rpartition(".")[2]


class _Writer:
    """Writes the parts of the description.

    A request can leave out any field, while a response has all fields without presence. So a
    message that occurs in both has two schemas, such as `Limits` and `LimitsInput`.

    Attributes:
        schemas: The schemas of all messages and enums that the parts mention, by their names.
    """

    def __init__(self, routes: list[Route]) -> None:
        self.schemas: dict[str, Schema] = {"ErrorResponse": _ERROR, "StreamEnd": _END}
        self._in_answers: set[str] = set()
        for route in routes:
            _collect(route.rpc.output_type, self._in_answers)
        text = resources.files(prism).joinpath("comments.json").read_text("utf-8")
        self._comments: dict[str, str] = json.loads(text)

    def describe_route(self, route: Route) -> Schema:
        """Return the description of an operation."""
        rpc = route.rpc
        comment = self._comments[rpc.full_name]
        in_path = {name for name, _ in VARIABLE.findall(route.template)}
        success: Schema = {"200": {"description": "Success.", "content": self._answer(route)}}
        if route.needs_socket:
            success = {"101": {"description": "The connection is now a WebSocket."}}
        operation: Schema = {
            "operationId": rpc.name,
            "summary": re.split(r"\.(?:\s|$)", comment)[0].replace("\n", " "),
            "description": comment,
            "tags": [rpc.containing_service.name.removesuffix("Service")],
            "parameters": list(self._parameters(route, in_path)),
            "responses": {
                **success,
                "default": {"$ref": "#/components/responses/Error"},
            },
        }
        if route.body:
            operation["requestBody"] = self._body(route, in_path)
        return operation

    def _parameters(self, route: Route, in_path: set[str]) -> Iterator[Schema]:
        has_start = route.rpc.client_streaming and not route.is_upload
        for name, field in _flatten(route.rpc.input_type, ""):
            if has_start and not name.startswith("start."):
                continue  # it belongs to later messages
            if name in in_path:
                schema = self._type_of(field, is_input=True)
                yield self._parameter(_last(name), "path", field, {**schema, "minLength": 1})
            elif route.body not in ("*", name.partition(".")[0]):
                parts = name.split(".")
                json_name = ".".join([*parts[:-1], field.json_name])
                schema = self._schema_of(field, is_input=True)
                style = {"style": "deepObject", "explode": True} if is_map(field) else {}
                yield self._parameter(json_name, "query", field, schema) | style
        yield {"$ref": "#/components/parameters/Project"}
        yield {"$ref": "#/components/parameters/Region"}
        yield {"$ref": "#/components/parameters/KnownRecoveries"}
        if route.is_search:
            yield {"$ref": "#/components/parameters/AllowPartial"}
        if not route.rpc.server_streaming and not route.rpc.client_streaming:
            yield {"$ref": "#/components/parameters/Timeout"}
        elif not route.is_download and not route.is_upload:
            yield {"$ref": "#/components/parameters/LastEvent"}

    def _parameter(self, name: str, place: str, field: Any, schema: Schema) -> Schema:
        is_bytes = field.type == FieldDescriptor.TYPE_BYTES
        return {
            "name": name,
            "in": place,
            "required": place == "path",
            "description": self._comments.get(field.full_name, ""),
            "schema": {"type": "string"} if is_bytes else schema,
        }

    def _body(self, route: Route, in_path: set[str]) -> Schema:
        if route.is_upload:
            return {"required": True, "content": {_BYTES: {"schema": _RAW}}}
        message: Any = route.rpc.input_type
        if route.body != "*":
            message = message.fields_by_name[route.body].message_type
        schema = self._object(message, {_last(name) for name in in_path}, is_input=True)
        if route.rpc.client_streaming:
            each = self._refer(route.rpc.input_type, is_input=True)
            schema = {"oneOf": [schema, {"type": "array", "minItems": 1, "items": each}]}
        return {"content": {_JSON: {"schema": schema}}}

    def _answer(self, route: Route) -> Schema:
        if route.is_download:
            return {_BYTES: {"schema": _RAW}}
        message = self._refer(route.rpc.output_type, is_input=False)
        if not route.rpc.server_streaming:
            return {_JSON: {"schema": message}}
        # OpenAPI 3.1 has no keyword for events. Generators take this schema for the data of each.
        events = [message, _reference("ErrorResponse"), _reference("StreamEnd")]
        return {_EVENTS: {"schema": {"anyOf": events}}}

    def _refer(self, kind: Any, *, is_input: bool) -> Schema:
        """Return a reference to the schema of a message or an enum."""
        if kind.full_name in _WELL_KNOWN:
            return _WELL_KNOWN[kind.full_name]
        if isinstance(kind, EnumDescriptor):
            self.schemas[kind.name] = self._enum(kind)
            return _reference(kind.name)
        name = f"{kind.name}Input" if is_input and kind.name in self._in_answers else kind.name
        if name not in self.schemas:
            self.schemas[name] = {}  # a message can contain itself
            self.schemas[name] = self._object(kind, set(), is_input=is_input)
        return _reference(name)

    def _enum(self, enum: EnumDescriptor) -> Schema:
        values = [
            f"- {each.name}: {self._comments[f'{enum.full_name}.{each.name}']}"
            for each in enum.values
        ]
        comment = self._comments.get(enum.full_name, "")
        return {
            "type": "string",
            "description": "\n".join([comment, "", *values]),
            "enum": [each.name for each in enum.values],
        }

    def _object(self, message: Descriptor, without: set[str], *, is_input: bool) -> Schema:
        properties = {
            field.json_name: {
                **self._schema_of(field, is_input=is_input),
                "description": self._comments.get(field.full_name, ""),
            }
            for field in message.fields
            if field.name not in without
        }
        comment = self._comments.get(message.full_name, "")
        schema: Schema = {"type": "object", "description": comment, "properties": properties}
        if not is_input:
            schema["required"] = [
                each.json_name for each in message.fields if not each.has_presence
            ]
        return schema

    def _schema_of(self, field: Any, *, is_input: bool) -> Schema:
        if is_map(field):
            value = field.message_type.fields_by_name["value"]
            return {
                "type": "object",
                "additionalProperties": self._type_of(value, is_input=is_input),
            }
        if field.is_repeated:
            return {"type": "array", "items": self._type_of(field, is_input=is_input)}
        return self._type_of(field, is_input=is_input)

    def _type_of(self, field: Any, *, is_input: bool) -> Schema:
        if kind := field.message_type or field.enum_type:
            return self._refer(kind, is_input=is_input)
        return _SCALARS[field.type]


def _collect(message: Any, names: set[str]) -> None:
    """Add the name of a message to `names`, and those of all messages in it."""
    if message.name not in names:
        names.add(message.name)
        for field in message.fields:
            if field.message_type is not None:
                _collect(field.message_type, names)


def _flatten(message: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    """Yield the fields that can be in a path or a query, with their names."""
    for field in message.fields:
        name = f"{prefix}{field.name}"
        kind = field.message_type
        if kind is None or kind.full_name in _WELL_KNOWN or kind.GetOptions().map_entry:
            if kind is None or kind.full_name != "google.protobuf.Empty":
                yield name, field
        elif not field.is_repeated:
            yield from _flatten(kind, f"{name}.")
