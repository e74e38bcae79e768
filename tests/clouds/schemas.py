"""Checks the requests of providers against the schemas in the packages of the clouds' vendors.

A simulation shares the assumptions of its author, and these schemas do not. They are stricter here
than in the vendors' own clients, which let unknown fields or unknown values of an enum pass.
"""

import enum
import functools
import importlib
import importlib.resources
import inspect
import json
import re
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import parse_qsl

import jsonschema

from tests.rigs.fakes.cloud_service import Answer, Request

_AZURE_TYPES: Final = {"str": "string", "int": "integer", "float": "number", "bool": "boolean"}


# ── Google: the discovery document of Compute Engine ──


@functools.cache
def _discovery() -> dict[str, Any]:
    documents = importlib.resources.files("googleapiclient") / "discovery_cache/documents"
    return json.loads((documents / "compute.v1.json").read_bytes())


def _google_methods() -> Iterator[dict[str, Any]]:
    for resource in _discovery()["resources"].values():
        yield from resource["methods"].values()


def _check_google_value(value: Any, schema: dict[str, Any], method: str, where: str) -> None:
    """Check a value. `method` is the id of the method for a request, and empty for a response."""
    schema = _discovery()["schemas"][schema["$ref"]] if "$ref" in schema else schema
    own = {key: schema[key] for key in ("type", "enum") if key in schema}
    assert jsonschema.Draft202012Validator(own).is_valid(value), f"{where}: {value!r} is not {own}"
    if "pattern" in schema:
        assert re.fullmatch(schema["pattern"], value), f"{where}: {value!r}"
    if isinstance(value, list):
        for each in value:
            _check_google_value(each, schema["items"], method, where)
    if isinstance(value, dict):
        fields = schema.get("properties", {})
        for name, field in fields.items():
            is_required = method in field.get("annotations", {}).get("required", ())
            assert name in value or not is_required, f"{where}.{name} is missing"
        for name, each in value.items():
            field = fields.get(name, schema.get("additionalProperties"))
            assert field is not None, f"{where}.{name} is unknown"
            assert not (method and field.get("readOnly")), f"{where}.{name} is only for output"
            _check_google_value(each, field, method, f"{where}.{name}")


def check_google(request: Request, answer: Answer) -> None:
    """Check the path, the parameters and the body of a request, and the simulation's answer."""
    path = request.path.removeprefix(_discovery()["basePath"])
    [(method, match)] = (
        (each, match)
        for each in _google_methods()
        if each["httpMethod"] == request.method
        if (match := re.fullmatch(re.sub(r"\{\+?(\w+)\}", r"(?P<\1>[^/]+)", each["path"]), path))
    )
    parameters = {"properties": _discovery()["parameters"] | method["parameters"]}
    given = request.parameters | match.groupdict()
    _check_google_value(given, parameters, method["id"], "parameters")
    if "request" in method:
        _check_google_value(request.content, method["request"], method["id"], "request")
    else:
        assert not request.content
    if answer.status == 200:
        _check_google_value(answer.content, method["response"], "", "answer")


# ── Azure: the models that its SDK has for a version of the API ──


def _flatten(content: dict[str, Any], keys: set[str]) -> dict[str, Any]:
    """Name the fields as a model does, which may lift those of `properties` into itself."""
    if "properties" in keys or "properties" not in content:
        return content
    inner = {f"properties.{key}": each for key, each in content["properties"].items()}
    return {key: each for key, each in content.items() if key != "properties"} | inner


def _check_azure_value(value: Any, kind: str, models: Any, where: str) -> None:
    if kind in _AZURE_TYPES:
        is_valid = jsonschema.Draft202012Validator({"type": _AZURE_TYPES[kind]}).is_valid(value)
        assert is_valid, f"{where}: {value!r} is not {kind}"
    elif kind[0] in "[{":
        assert isinstance(value, list if kind[0] == "[" else dict), f"{where} is not {kind}"
        for each in value if kind[0] == "[" else value.values():
            _check_azure_value(each, kind[1:-1], models, where)
    else:
        _check_azure_model(value, getattr(models, kind), models, where)


def _check_azure_model(content: dict[str, Any], model: type, models: Any, where: str) -> None:
    # The generated classes have their schemas only in these attributes.
    fields = inspect.getattr_static(model, "_attribute_map")
    rules = inspect.getattr_static(model, "_validation")
    keys = {each["key"] for each in fields.values()}
    given = _flatten(content, keys)
    assert given.keys() <= keys, f"{where}: {given.keys() - keys} is unknown"
    for name, field in fields.items():
        key = field["key"]
        if key not in given:
            assert not rules.get(name, {}).get("required"), f"{where}.{key} is missing"
            continue
        assert not rules.get(name, {}).get("readonly"), f"{where}.{key} is only for output"
        _check_azure_value(given[key], field["type"], models, f"{where}.{key}")
        match = re.search(rf":vartype {name}: str or\s+~[\w.]+\.(\w+)", model.__doc__ or "")
        if match and key != "vmSize":  # Azure no longer updates its list of sizes
            values: type[enum.Enum] = getattr(models, match[1])
            assert given[key] in [it.value for it in values], f"{where}.{key}: {given[key]!r}"


def check_azure_machine(request: Request) -> None:
    """Check the body of a request that creates a virtual machine."""
    version = request.parameters["api-version"].replace("-", "_")
    models = importlib.import_module(f"azure.mgmt.compute.v{version}.models")
    _check_azure_model(request.content, models.VirtualMachine, models, "request")


# ── AWS: botocore's model of EC2. botocore itself checks the names and types of the fields ──


def check_ec2(request: Request) -> None:
    """Check the values of enums, and the names of filters, which only the documentation has."""
    import botocore.session

    form = dict(parse_qsl(request.content.decode()))
    service = botocore.session.get_session().get_service_model("ec2", form.pop("Version"))
    root = service.operation_model(form.pop("Action")).input_shape
    for key, value in form.items():
        shape = root
        for part in key.split("."):
            if part.isdigit():
                shape = shape.member
            else:
                names = (
                    (
                        each.serialization.get("queryName") or each.serialization.get("name", name),
                        each,
                    )
                    for name, each in shape.members.items()
                )
                [shape] = (each for name, each in names if name.lower() == part.lower())
        assert value in (shape.metadata.get("enum") or [value]), f"{key}: {value!r}"
        if re.fullmatch(r"Filter\.\d+\.Name", key):
            name = value.partition(":")[0]
            assert re.search(rf"<code>{name}[:<]", root.members["Filters"].documentation), value
