"""Makes requests for any method: all its fields filled with the names and ids of a team.

It reads the descriptor of the method, so it also knows methods and fields that were added later.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from tests.security.tenancy.teams import PORT, Names

#: What a text field names. A field that is in no table here gets the names of everything.
_KINDS: Final[Mapping[str, str]] = {
    "sandbox": "sandbox",
    "sandbox_id": "sandbox",
    "sandbox_ids": "sandbox",
    "name_part": "sandbox",
    "exec_id": "exec",
    "image": "image",
    "since": "snapshot",
    "snapshot": "snapshot",
    "token": "token",
    "project": "project",
    "request_id": "request",
    "volumes.name": "volume",
    "volumes.volume_id": "volume",
    "private.name": "network",
}
#: What the field `name` of a service's requests names.
_SERVICES: Final[Mapping[str, str]] = {
    "SandboxService": "sandbox",
    "SnapshotService": "snapshot",
    "VolumeService": "volume",
    "ProjectService": "project",
    "AccessService": "token",
}
#: Valid values of fields that name nothing of a team.
_SAMPLES: Final[Mapping[str, tuple[Any, ...]]] = {
    "filter": ("", "scores.reward > 0 OR commands >= 0"),
    "changed": ("", "*"),
    "remove": ("scores.reward",),
    "argv": ("true",),
    "path": ("/etc/hostname",),
    "required_paths": ("/etc",),
    "volumes.path": ("/mnt",),
    "mounts.path": ("/srv",),
    "source_path": ("/etc/hostname",),
    "target_path": ("/etc/moved",),
    "target": ("127.0.0.1:9/stolen:1",),
    "node": ("", "test-node"),
    "control_node": ("n1",),
    "raft_address": ("127.0.0.1:9",),
    "registry": ("127.0.0.1:9",),
    "username": ("red",),
    "password": ("red",),
    "port": (PORT,),
    "signal": (15,),
    "role": (1,),
    "revision": (1,),
    "wait_until": (2,),
    "size_bytes": (64 << 20,),
    "data": (b"x",),
}
#: Text fields that may stay empty, and name nothing of a team.
_OPTIONAL: Final = frozenset(
    {
        "args", "changes", "cidr", "cwd", "exclude", "hostnames", "names.name", "page_token",
        "downloads", "runtime", "segments", "settings_json", "user", "owner",
        "connection", "group_by", "group_order_by", "order_by", "score",
    }
)  # fmt: skip
#: Requests for one thing with one of these fields are also sent for a sandbox of red.
_ALSO_OWN: Final = frozenset({"exec_id", "image", "name", "argv", "snapshot"})

#: Begin the names of methods that give the caller a thing of its own with any free name. Others
#: would find it, so these are called last, one after the other, and `CreateSandbox` after all.
_MAKING: Final = ("BatchCreate", "Commit", "Create", "Fork", "Import", "Login", "Pull")

_Path = tuple[str, ...]


def is_making(method: MethodDescriptor) -> int:
    """Return whether a method gives the caller a new thing, also with a name that blue uses.

    Returns:
        0: no. 1: it does so for a sandbox that must exist. 2: it needs nothing.
    """
    if not method.name.startswith(_MAKING):
        return 0
    return 1 if "sandbox" in method.input_type.fields_by_name else 2


def requests(
    method: MethodDescriptor, names: Names, own: str, count_max: int | None = None
) -> list[Message]:
    """Return requests that try each name in each field. For other names there are as many.

    Args:
        method: The method.
        names: The names to use.
        own: The id of a sandbox that the caller may use, for requests that name other things too.
        count_max: Return only the first requests.
    """
    service = method.containing_service.name
    fields = list(_fields(method.input_type, ()))
    needed = {path for path, _ in fields if not _is_optional(method.input_type, path)}
    values = {
        path: _values(path, field, service, names)
        for path, field in fields
        if path in needed or field.type == FieldDescriptor.TYPE_STRING
    }
    unknown = [path for path, found in values.items() if found == names.all()]
    for path in unknown:
        values[path] = ()
    base = {path: found[0] for path, found in values.items() if path in needed and found}
    made = [base]
    made += [{**base, **dict.fromkeys(unknown, name)} for name in names.all() if unknown]
    for path, found in values.items():
        beside = {
            other: given[0]
            for other, given in values.items()
            if other[:-1] == path[:-1] and ".".join(other[-2:]) in _SAMPLES
        }
        made += [{**base, **beside, path: value} for value in found[path in needed :]]
    if ("since",) in base:
        # Such a request names a sandbox or a snapshot, and may compare it with another snapshot.
        both = ("sandbox",), ("snapshot",)
        made = [{**each, empty: ""} for each in made for empty in both]
        made += [{**each, ("since",): ""} for each in made]
        made += [{**base, both[0]: own, both[1]: "", ("since",): it} for it in names.snapshot]
    places = [path for path in base if path[-1] == "sandbox"]
    if places and not is_making(method) and any(path[-1] in _ALSO_OWN for path in base):
        made.append({**base, places[0]: own})
    return [_build(method.input_type, each) for each in made[:count_max]]


def _fields(kind: Descriptor, parents: _Path) -> Iterator[tuple[_Path, FieldDescriptor]]:
    """Yield the fields with a value of their own, also those of nested messages."""
    for field in kind.fields:
        choice = field.containing_oneof
        if choice is not None and field is not choice.fields[0]:
            continue  # the first message of a stream
        path = (*parents, field.name)
        nested = field.message_type
        if nested is None:
            yield path, field
        elif not nested.GetOptions().map_entry and not nested.full_name.startswith("google."):
            yield from _fields(nested, path)


def _values(path: _Path, field: FieldDescriptor, service: str, names: Names) -> Sequence[Any]:
    name = field.name
    nested = ".".join(path[-2:])
    kind = _KINDS.get(nested) or _KINDS.get(name)
    if kind is None and name == "name" and len(path) <= 2:
        kind = _SERVICES.get(service)
    if kind is not None:
        found: tuple[str, ...] = getattr(names, kind)
        # Without a project, a request is for that of the token, and without an id it is a new one.
        # A new sandbox needs no name.
        may_lack = kind in ("project", "request") or (kind, name) == ("sandbox", "name")
        return ("", *found) if may_lack else found
    if samples := _SAMPLES.get(nested) or _SAMPLES.get(name):
        return samples
    if field.type == FieldDescriptor.TYPE_BOOL:
        return (False, True)
    if field.type != FieldDescriptor.TYPE_STRING or {name, nested} & _OPTIONAL:
        return ()
    return names.all()


def _is_optional(kind: Descriptor, path: _Path) -> bool:
    """Return whether a field is a part of a nested message that a request need not have."""
    for name in path[:-1]:
        field = kind.fields_by_name[name]
        if not field.is_repeated and field.containing_oneof is None:
            return True
        kind = field.message_type
    return False


def _build(kind: Descriptor, values: Mapping[_Path, Any]) -> Message:
    request = GetMessageClass(kind)()
    for path, value in values.items():
        target: Any = request
        for name in path[:-1]:
            field = target.DESCRIPTOR.fields_by_name[name]
            target = getattr(target, name)
            if field.is_repeated:
                target = target[0] if target else target.add()
        field = target.DESCRIPTOR.fields_by_name[path[-1]]
        if field.type == FieldDescriptor.TYPE_BYTES and isinstance(value, str):
            value = value.encode()
        if field.is_repeated:
            getattr(target, path[-1]).append(value)
        else:
            setattr(target, path[-1], value)
    return request
