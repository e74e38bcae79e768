"""Adds new stable names to docs/surface.txt: `make docs`.

This program never removes a line. So `tests/unit/test_stability.py` fails after a breaking change,
until somebody removes the line by hand. CONTRIBUTING.md says when that is allowed.
"""

import builtins
import re
import tomllib
from collections.abc import Iterator
from typing import Any, Final

import click
import griffe
import yaml

import prism_client
from docs.generate import DOCS, walk
from prism_agent.main import command as agent_command
from prism_cli.app import app
from prism_cli.global_options import GLOBAL_OPTIONS
from prism_contract.errors import PrismError
from prism_contract.reasons import REASONS, origin_of
from prism_control.main import command as control_command
from prism_daemon_base.settings import ENV_PREFIX
from prism_gateway.main import command as gateway_command
from prism_gateway.rest.routes import read_routes

#: The checked-in list, with one name on each line.
LIST: Final = DOCS / "surface.txt"
#: The classes that the integration pages name. Their frameworks define their methods.
_INTEGRATIONS: Final = (
    "deepagents.PrismSandbox",
    "harbor.PrismEnvironment",
    "mini_swe_agent.PrismEnvironment",
    "openai_agents.PrismSandboxClient",
    "openai_agents.PrismSandboxClientOptions",
    "smolagents.PrismExecutor",
    "swe_rex.PrismDeployment",
)
#: Matches the names that only Prism's own programs use. docs/architecture.md lists them.
_INTERNAL: Final = re.compile(
    "|".join(
        (
            r"sdk \w+\.(from_proto|from_exit|__new__|__reduce__|__[gs]etstate__)\b",
            r"sdk \w+\.__a?exit__(\(| accepts)",  # Python defines these arguments
            r"sdk CopyResult\.add",
            r"sdk PrismError\.metadata$",
            r"sdk Submission\.(history_s|owners|settings|snapshot_id|times)$",
            r"rest \w+ \S+(:prepareImport|/files:write|/logins:\w+|/loginProvider) ",
            r"prism\S+ reads PRISM_VERSION$",  # --version is not a setting
        )
    )
)
#: The classes whose constructors are for users. The SDK creates all other objects.
_CONSTRUCTED: Final = ("Prism", "AsyncPrism")
#: Kubernetes defines the keys below these values of the Helm chart.
_KUBERNETES_VALUES: Final = ("resources", "nodeSelector")


def listed() -> set[str]:
    """Return the names in the checked-in list."""
    return set(LIST.read_text(encoding="utf-8").splitlines())


def current() -> set[str]:
    """Return the stable names that the code has now."""
    names = {*_sdk(), *_reasons(), *_routes(), *_client_variables()}
    names.update(describe_command("prismctl", list(GLOBAL_OPTIONS)))
    for words, command in walk(app, ("prismctl",)):
        own = [each for each in command.params if each not in GLOBAL_OPTIONS]
        names.update(describe_command(" ".join(words), own))
    for daemon in (control_command, agent_command, gateway_command):
        names.update(_daemon(daemon))
    values = (DOCS.parent / "deploy/helm/prism/values.yaml").read_text(encoding="utf-8")
    names.update(_helm_values("helm ", yaml.safe_load(values)))
    return {name for name in names if not _INTERNAL.match(name)}


def _stable_options(parameters: list[click.Parameter]) -> Iterator[click.Option]:
    return (each for each in parameters if isinstance(each, click.Option) and not each.hidden)


def describe_command(command: str, parameters: list[click.Parameter]) -> Iterator[str]:
    """Yield lines for a command, so that an added optional parameter or choice changes no line."""
    required = []
    arguments = [each for each in parameters if isinstance(each, click.Argument)]
    for position, argument in enumerate(arguments, 1):
        text = f"{position}..." if argument.nargs == -1 else str(position)
        yield f"{command} accepts argument {text}"
        if argument.required:
            required.append(str(position))
    for option in _stable_options(parameters):
        yield from (f"{command} {flag}" for flag in option.opts + option.secondary_opts)
        flag = max(option.opts, key=len)
        yield from (f"{command} {flag}={each}" for each in getattr(option.type, "choices", ()))
        if option.required:
            required.append(flag)
    yield f"{command} requires {', '.join(sorted(required)) or 'nothing'}"


def _daemon(daemon: click.Command) -> Iterator[str]:
    yield from describe_command(str(daemon.name), daemon.params)
    # The name of a parameter gives both its variable and its key in the TOML file.
    for option in _stable_options(daemon.params):
        yield f"{daemon.name} reads {ENV_PREFIX}_{str(option.name).upper()}"
    if isinstance(daemon, click.Group):
        for words, command in walk(daemon, (str(daemon.name),)):
            yield from describe_command(" ".join(words), command.params)


def _routes() -> Iterator[str]:
    for route in read_routes():
        bodies = f"takes {route.body or 'no body'}, returns {route.response_body or '*'}"
        yield f"rest {route.http_method} {route.template} {bodies}"


def _strings(*packages: str) -> set[str]:
    """Return the strings of capital letters in the code of packages, except for reasons.py."""
    files = (file for each in packages for file in DOCS.parent.glob(f"{each}/**/*.py"))
    texts = (each.read_text(encoding="utf-8") for each in files if each.name != "reasons.py")
    return {found for text in texts for found in re.findall(r'"([A-Z_]+)"', text)}


def _client_variables() -> Iterator[str]:
    yield from (f"sdk reads {it}" for it in _strings("prism_client") if it.startswith("PRISM_"))


def _helm_values(prefix: str, values: dict[str, Any]) -> Iterator[str]:
    for key, value in values.items():
        yield prefix + key
        if isinstance(value, dict) and key not in _KUBERNETES_VALUES:
            yield from _helm_values(f"{prefix}{key}.", value)


def _reasons() -> Iterator[str]:
    """Yield the reasons in the table of docs/sdk.md, with what they tell a caller."""
    used = _strings("prism_*")
    page = (DOCS / "sdk.md").read_text(encoding="utf-8")
    section = page.partition("### Reasons for programs")[2].partition("\n#")[0]
    for reason in re.findall(r"^\| `([A-Z_]+)` \|", section, re.M):
        if reason not in REASONS:
            raise ValueError(f"docs/sdk.md names {reason}, but reasons.py does not")
        if reason not in used:
            raise ValueError(f"docs/sdk.md names {reason}, but no code uses it")
        retry = PrismError("", reason=reason).retry
        yield f"reason {reason} has the origin {origin_of(reason)} and the retry {retry}"


def _sdk() -> Iterator[str]:
    # griffe reads the source, so the frameworks of the integrations need not be installed.
    loader = griffe.GriffeLoader(search_paths=[DOCS.parent], allow_inspection=False)
    loader.load("prism_contract")
    loader.load("prism_formats")
    package = loader.load("prism_client")
    for name in prism_client.__all__:
        getattr(prism_client, name)  # the package imports its classes on first use
        yield from (f"sdk {line}" for line in describe_class(package[name].final_target))
    for name in _INTEGRATIONS:
        if package[f"integrations.{name}"].is_class:
            yield f"sdk integrations.{name}"
    project = tomllib.loads((DOCS.parent / "prism_client/pyproject.toml").read_text("utf-8"))
    for group, points in project["project"]["entry-points"].items():
        yield from (f"sdk has the entry point {name} in {group}" for name in points)


def describe_class(class_: griffe.Class) -> Iterator[str]:
    """Yield lines for a class, so that an added member or optional argument changes no line."""
    yield class_.name
    exported_bases = [base for base in class_.mro() if base.name in prism_client.__all__]
    yield from (f"{class_.name} is a {base.name}" for base in exported_bases)
    named_bases = {str(base) for each in (class_, *class_.mro()) for base in each.bases}
    yield from (f"{class_.name} is a {base}" for base in named_bases if hasattr(builtins, base))
    for name, member in class_.all_members.items():
        if member.inherited and any(name in base.all_members for base in exported_bases):
            continue
        if member.is_private or member.is_class_private:
            continue
        if name in ("__getattr__", "__init_subclass__", "__post_init__", "__repr__", "__slots__"):
            continue
        if name == "__init__" and class_.name not in _CONSTRUCTED:
            continue
        if member.is_function:
            yield from _describe_method(f"{class_.name}.{name}", member.parameters)
            kind = "async" if "async" in member.labels else "not async"
            yield f"{class_.name}.{name} is {kind}"
        else:
            yield f"{class_.name}.{name}"


def _describe_method(method: str, parameters: griffe.Parameters) -> Iterator[str]:
    """Yield a line with all required arguments, and a line for each optional argument."""
    required = []
    arguments = [each for each in parameters if each.name not in ("self", "cls")]
    for position, argument in enumerate(arguments, 1):
        match argument.kind:
            case griffe.ParameterKind.var_positional:
                text = "*"
            case griffe.ParameterKind.var_keyword:
                text = "**"
            case griffe.ParameterKind.keyword_only:
                text = f"{argument.name}="
            case griffe.ParameterKind.positional_only:
                text = str(position)
            case _:
                text = f"{position}:{argument.name}"
        if argument.required:
            required.append(text)
        else:
            yield f"{method} accepts {text}"
    yield f"{method}({', '.join(required)})"


if __name__ == "__main__":
    LIST.write_text("\n".join(sorted(listed() | current())) + "\n", encoding="utf-8")
