"""Converts between parts of a sandbox spec and their text.

These are network rules such as `203.0.113.0/24:443`, secrets such as `API_KEY=TOKEN`, and volumes
such as `data:/data:ro`.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeVar

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract import egress
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import SNAPSHOT
from prism_contract.names import SECRETS_DIRECTORY, shorten
from prism_contract.numerals import is_integer, parse_integer

Result = TypeVar("Result")

#: An IPv6 address with ports must be in brackets, as in a URL.
_ALLOW: Final = re.compile(
    r"(?:(?P<target>[^:/\[\]]+(?:/\d+)?)|\[(?P<ipv6>[\da-f:.]+(?:/\d+)?)\])"
    r"(?::(?P<ports>[\d,-]+))?(?:/(?P<protocol>tcp|udp))?",
    re.ASCII | re.IGNORECASE,
)
#: Enough for the longest name with all its ports. A gateway parses the rules of its clients.
_RULE_LENGTH_MAX: Final = 512
_PLAIN_IPV6: Final = re.compile(
    r"(?P<address>[\da-f]*:[\da-f]*:[\da-f:.]*(?:/\d+)?)(?P<rest>(?:/(?:tcp|udp))?)",
    re.ASCII | re.IGNORECASE,
)
#: The start of a rule for an address. The last label of a name cannot be a number.
_ADDRESS: Final = re.compile(r"[\d.]+(?:[:/]|$)|\[|[^:]*:[^:]*:", re.ASCII)
#: Commands that download something: a program, and an argument anywhere after it. A single
#: expression for both would need quadratic time.
_DOWNLOADS: Final = (
    (r"\b(apt|apk|cargo|gem|go|npm|pip3?|uv|yarn)\b", r" (add|get|install|update)\b"),
    (r"\bgit (clone|fetch|pull)\b", ""),
    (r"\b(curl|wget)\b", r" https?://(?!localhost|127\.)"),
)
#: Error messages of programs that cannot reach another machine.
_UNREACHABLE: Final = re.compile(
    r"resolv|name resolution|network is unreachable|getaddrinfo|EAI_AGAIN|ENOTFOUND"
    r"|name or service not known|no such host|bad address '|UnknownHostException|failed to lookup",
    re.IGNORECASE,
)
_PROTOCOLS: Final = {
    None: pb.TRANSPORT_PROTOCOL_UNSPECIFIED,
    "tcp": pb.TRANSPORT_PROTOCOL_TCP,
    "udp": pb.TRANSPORT_PROTOCOL_UDP,
}
_SUFFIXES: Final = {
    pb.TRANSPORT_PROTOCOL_TCP: "/tcp",
    pb.TRANSPORT_PROTOCOL_UDP: "/udp",
}
#: No image name has a colon before a slash. The mode `ro` is accepted, although these mounts are
#: always read-only.
_IMAGE_MOUNT: Final = re.compile(
    rf"(?P<image>{SNAPSHOT}[^:]+|(?!{SNAPSHOT}).+?):(?P<path>/[^:]*)"
    r"(?::ro|:(?:ro,)?subpath=(?P<subpath>.+))?"
)


def parse_network(allow: Sequence[str], allow_dns: Sequence[str]) -> pb.Network:
    """Return a network that allows connections to these addresses and names, and to no others.

    Args:
        allow: Rules of the form ADDRESS[/BITS][:PORTS][/tcp|/udp]; an IPv6 address with ports is
            in brackets, with its bits.
        allow_dns: Rules of the form NAME[:PORTS][/tcp|/udp].

    Raises:
        InvalidArgumentError: A rule is invalid. The field is "allow" or "allow_dns".
    """
    return pb.Network(
        mode=pb.NETWORK_MODE_EGRESS,
        allow=[parse_address_rule(text) for text in allow],
        allow_dns=[parse_name_rule(text) for text in allow_dns],
    )


def parse_rules(rules: Sequence[str]) -> pb.Network:
    """Like `parse_network`, for a list that has both addresses and names."""
    return parse_network(*split_rules(rules))


def split_rules(rules: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the rules for addresses, and those for names."""
    addresses = [each for each in rules if _ADDRESS.match(each)]
    return addresses, [each for each in rules if not _ADDRESS.match(each)]


def parse_address_rule(text: str) -> pb.EgressRule:
    """Parse one rule of `allow`; see `parse_network`."""
    example = "203.0.113.0/24:443, 10.1.2.3:53/udp or [2001:db8::/32]:443"
    target, ports, protocol = _parse_parts(_add_brackets(text), "allow", example)
    cidr = _check("allow", lambda: str(egress.parse_cidr(target, "allow")))
    return pb.EgressRule(cidr=cidr, ports=ports, protocol=protocol)


def _add_brackets(text: str) -> str:
    match = _PLAIN_IPV6.fullmatch(text)
    return f"[{match['address']}]{match['rest']}" if match else text


def parse_name_rule(text: str) -> pb.EgressName:
    """Parse one rule of `allow_dns`; see `parse_network`."""
    target, ports, protocol = _parse_parts(text, "allow_dns", "example.org, *.example.org:443")
    name = _check("allow_dns", lambda: egress.parse_name(target, "allow_dns"))
    return pb.EgressName(name=name, ports=ports, protocol=protocol)


def _parse_parts(
    text: str, field: str, example: str
) -> "tuple[str, list[pb.PortRange], pb.TransportProtocol.ValueType]":
    match = _ALLOW.fullmatch(text) if len(text) <= _RULE_LENGTH_MAX else None
    if match is None:
        raise InvalidArgumentError(f"{shorten(text)} is not of the form {example}", field=field)
    ranges = []
    for part in (match["ports"] or "").split(",") if match["ports"] else ():
        first, dash, last = part.partition("-")
        # In the API, a last port of 0 means a single port.
        if not is_integer(first) or (dash and not (is_integer(last) and parse_integer(last))):
            raise InvalidArgumentError(
                f"{shorten(part)} is not a port or a range; write 443 or 8000-8100",
                field=field,
            )
        ranges.append((parse_integer(first), parse_integer(last or first)))
    pairs = _check(field, lambda: egress.parse_ports(ranges, field))
    ports = [pb.PortRange(first=first, last=last) for first, last in pairs]
    protocol = _PROTOCOLS[match["protocol"] and match["protocol"].lower()]
    return match["target"] or match["ipv6"], ports, protocol


def _check(field: str, parse: Callable[[], Result]) -> Result:
    """Call `parse`, and remove the field name from the message of its error."""
    try:
        return parse()
    except InvalidArgumentError as error:
        text = error.message.removeprefix(f"{field}: ")
        raise InvalidArgumentError(text, field=field) from None


def describe_network(network: pb.Network) -> list[str]:
    """Return a line for each rule, as the options write it."""
    lines = [
        f"{f'[{rule.cidr}]' if ':' in rule.cidr and rule.ports else rule.cidr}"
        f"{_format_ports(rule.ports)}{_SUFFIXES.get(rule.protocol, '')}"
        for rule in network.allow
    ]
    lines += [
        f"{each.name}{_format_ports(each.ports)}{_SUFFIXES.get(each.protocol, '')}"
        for each in network.allow_dns
    ]
    return lines or ["nothing"]


def _format_ports(ports: Sequence[pb.PortRange]) -> str:
    texts = [
        str(each.first) if each.last in (0, each.first) else f"{each.first}-{each.last}"
        for each in ports
    ]
    return f":{','.join(texts)}" if texts else ""


def misses_network(command: str, output: str = "") -> bool:
    """Return whether a command has probably failed because it reached no other machine.

    Args:
        command: The command.
        output: The end of its output, if it is known.
    """
    for program, argument in _DOWNLOADS:
        if (found := re.search(program, command)) and re.search(argument, command[found.end() :]):
            return True
    return bool(_UNREACHABLE.search(output))


def parse_secret(text: str) -> pb.SecretUse:
    """Parse a secret in the form NAME, NAME=VARIABLE or NAME:PATH.

    Raises:
        InvalidArgumentError: The text has another form.
    """
    name, colon, path = text.partition(":")
    if colon and path:
        return pb.SecretUse(name=name, path=path)
    name, equals, variable = text.partition("=")
    if colon or not name or (equals and not variable):
        raise InvalidArgumentError(
            f"{shorten(text)} is not a secret; write NAME, NAME=VARIABLE or "
            f"NAME:{SECRETS_DIRECTORY}/FILE",
            field="secrets",
        )
    return pb.SecretUse(name=name, env=variable or name)


def describe_secret(use: pb.SecretUse) -> str:
    """Return the text of a secret, as `parse_secret` reads it."""
    if use.path:
        return f"{use.name}:{use.path}"
    return use.name if use.env == use.name else f"{use.name}={use.env}"


def parse_volumes(volumes: Mapping[str, str]) -> list[pb.VolumeMount]:
    """Return volumes from their names and paths; `:ro` after a path makes a volume read-only.

    Raises:
        InvalidArgumentError: A path has another form.
    """
    return [_make_mount(name, path) for name, path in volumes.items()]


def _make_mount(name: str, text: str) -> pb.VolumeMount:
    path, modes = _split_modes(text, ("ro", "rw", "nocopy"), f"volume {shorten(name)}", "volumes")
    return pb.VolumeMount(name=name, path=path, read_only="ro" in modes, no_copy="nocopy" in modes)


def parse_mount(text: str) -> pb.Mount:
    """Parse a mount in the form IMAGE:PATH[:subpath=PATH] or PATH[:MODES].

    Examples: data:v1:/data, snapshot://task:/tests:subpath=/repo/tests, /src:nocopy,seal.

    Raises:
        InvalidArgumentError: The text has another form.
    """
    if re.match(r"(\.{1,2}|~|(\.{0,2}|~)/[^:]*):/", text):
        raise InvalidArgumentError(
            f"{shorten(text)}: sandboxes run on other machines, and cannot mount a directory of "
            "this one: import it with `prismctl image import --dir DIRECTORY NAME`, and mount NAME",
            field="mounts",
        )
    if not text.startswith("/"):
        if (match := _IMAGE_MOUNT.fullmatch(text)) is None:
            raise InvalidArgumentError(
                f"{shorten(text)} is not a mount; write IMAGE:PATH[:subpath=PATH], such as "
                "data:v1:/data, or an absolute path",
                field="mounts",
            )
        return pb.Mount(image=match["image"], path=match["path"], subpath=match["subpath"] or "")
    path, modes = _split_modes(text, ("nocopy", "file", "seal"), "mounts", "mounts")
    return pb.Mount(
        path=path, seal="seal" in modes, no_copy="nocopy" in modes, file="file" in modes
    )


def _split_modes(text: str, known: Sequence[str], what: str, field: str) -> tuple[str, set[str]]:
    path, colon, rest = text.partition(":")
    modes = set(rest.split(",")) if colon else set()
    if not path.startswith("/") or not modes.issubset(known):
        raise InvalidArgumentError(
            f"{what}: {shorten(text)} must be an absolute path, such as /data or /data:{known[0]}; "
            f"the modes are {', '.join(known)}",
            field=field,
        )
    return path, modes


def describe_mount(mount: pb.VolumeMount | pb.Mount) -> str:
    """Return the text of a volume or a mount, as the flags `--volume` and `--mount` take it."""
    if isinstance(mount, pb.Mount) and mount.image:
        return f"{mount.image}:{mount.path}" + (mount.subpath and f":subpath={mount.subpath}")
    if isinstance(mount, pb.Mount):
        place = mount.path
        modes = {"nocopy": mount.no_copy, "file": mount.file, "seal": mount.seal}
    else:
        place = f"{mount.name}:{mount.path}"
        modes = {"ro": mount.read_only, "nocopy": mount.no_copy}
    return f"{place}:{','.join(name for name, is_set in modes.items() if is_set)}".removesuffix(":")
