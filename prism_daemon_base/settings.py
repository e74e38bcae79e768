"""Command-line handling of the daemons.

A setting comes from the first of these that has it: the flag, the environment variable (PRISM_…),
the TOML file given by --config, the default.
"""

import hashlib
import os
import signal
import sys
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import click

from prism_contract import __version__
from prism_contract.errors import InvalidArgumentError, PrismError
from prism_contract.names import ZONE_LABEL, validate_labels
from prism_contract.numerals import is_integer
from prism_contract.rpc import tls
from prism_contract.text_files import TextFileError, locate_key, read_text
from prism_contract.tokens import split_token
from prism_daemon_base import installation, log, process, tokens
from prism_daemon_base.audit import AuditLog
from prism_daemon_base.exposure import check_private

ENV_PREFIX: Final = "PRISM"

#: The exit status for a `PrismError` other than an invalid argument.
EXIT_FAILED: Final = 1
#: The exit status for an invalid command line or argument.
EXIT_USAGE: Final = 2

#: The flags of all daemons that name files or directories with secrets, or with data of projects.
_PRIVATE_PATHS: Final = (
    "audit_log", "data_dir", "join_token_file", "log_file", "login_config", "operator_token_file",
    "registry_auth", "secret_file", "secrets_key", "network_volumes", "tls_ca_key", "tls_key",
)  # fmt: skip
_JOIN_SECRETS: Final = ("join_token", "join_secret")


class Integer(click.types.IntParamType):
    """The type of a flag with a whole number. Click's own type also accepts texts such as 1_0."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the number, or fail with a usage error."""
        if isinstance(value, str) and not is_integer(value, signed=True):
            self.fail(f"{value!r} is not a valid integer.", param, ctx)
        return super().convert(value, param, ctx)


class IntegerRange(Integer, click.IntRange):
    """An `Integer` with a minimum or a maximum."""


def boolean_option(name: str, default: bool, help_text: str) -> Callable[[Any], Any]:
    """Return an option that accepts --x, --x=true and --x=false."""
    return click.option(
        name,
        type=click.BOOL,
        is_flag=False,
        flag_value="true",
        default=default,
        show_default=True,
        metavar="[true|false]",
        help=help_text,
    )


def _read_config(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    if value is None:
        return
    try:
        text = read_text(value)
        content = tomllib.loads(text)
    except OSError as error:
        raise click.BadParameter(f"{value}: {error.strerror}") from None
    except TextFileError as error:
        raise click.BadParameter(error.message) from None
    except tomllib.TOMLDecodeError as error:
        raise click.BadParameter(f"{value}: not a valid TOML file: {error}") from None
    known = {str(option.name): option for option in context.command.params}
    del known["config"], known["version"]
    defaults: dict[str, Any] = {}
    for key, setting in content.items():
        name = key.replace("-", "_")
        place = locate_key(text, value, key)
        if name not in known:
            accepted = ", ".join(sorted(item.replace("_", "-") for item in known))
            raise click.BadParameter(f"{place}: unknown key {key!r}; use one of: {accepted}")
        where = f"{place}: {key}"
        if name in defaults:
            raise click.BadParameter(f"{where}: is given twice, with - and with _")
        if known[name].multiple:
            items = setting if isinstance(setting, list) else [setting]
            defaults[name] = tuple(_as_flag(item, where) for item in items)
        else:
            defaults[name] = _as_flag(setting, where)
    if any(defaults.get(name) for name in _JOIN_SECRETS):
        check_private(value, "--config")
    context.default_map = defaults


def _as_flag(setting: object, where: str) -> str:
    """Return a value of the TOML file as command-line text, so that it is validated like a flag."""
    if isinstance(setting, bool):
        return "true" if setting else "false"
    if isinstance(setting, list) and all(isinstance(item, str) for item in setting):
        return ",".join(setting)
    if isinstance(setting, str | int | float):
        return str(setting)
    raise click.BadParameter(
        f"{where}: must be a string, a number, true, false or a list of strings"
    )


def common_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --config, the logging flags and --version."""
    for option in (
        # Installation scripts may set PRISM_VERSION for their own use.
        click.version_option(
            __version__, "--version", message="%(prog)s %(version)s", allow_from_autoenv=False
        ),
        click.option(
            "--log-file",
            type=click.Path(dir_okay=False),
            help="Write the log to this file instead of standard error.",
        ),
        click.option(
            "--log-format",
            type=click.Choice(["console", "json"]),
            default="console",
            show_default=True,
            help="Log format: human-readable text, or one JSON object per line.",
        ),
        click.option(
            "--log-level",
            type=click.Choice(log.LEVELS),
            default="info",
            show_default=True,
            help="Least severe level to log.",
        ),
        click.option(
            "--config",
            type=click.Path(dir_okay=False),
            is_eager=True,
            expose_value=False,
            callback=_read_config,
            help="TOML file with flag names as keys. Flags and environment variables override it.",
        ),
    ):
        command = option(command)
    return command


def trace_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --traces. Pass its value to `tracing.configure`."""
    return click.option(
        "--traces",
        default="",
        metavar="URL",
        help="Send traces of requests to this OpenTelemetry collector (OTLP over HTTP), such as "
        "http://collector:4318.",
    )(command)


def zone_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --zone. Pass its value to `check_zone`."""
    return click.option(
        "--zone",
        default="",
        metavar="NAME",
        help="Zone or rack of this machine, such as eu-central-1a. Replicas go to different zones, "
        "and `prismctl info` says if the loss of one zone would stop the cluster.",
    )(command)


def check_zone(zone: str) -> str:
    """Return the value of --zone; raise InvalidArgumentError if no label can have it."""
    return validate_labels({ZONE_LABEL: zone}, "--zone")[ZONE_LABEL]


def machine_id() -> str:
    """Return a text that all daemons on this machine share until it reboots, also in containers.

    /etc/machine-id would not do: the copies of a machine image share it, and containers do not.
    """
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    return hashlib.sha256(boot_id).hexdigest()[:12]


def audit_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --audit-log and --audit-reads. Pass their values to `open_audit_log`."""
    command = boolean_option(
        "--audit-reads", False, "Also record calls that change nothing in the audit log."
    )(command)
    return click.option(
        "--audit-log",
        default="",
        metavar="FILE",
        help="Append a line of JSON to this file for each call that changes something or is "
        "refused: who, what, from where, and the result. - is the standard output.",
    )(command)


def open_audit_log(flags: dict[str, Any]) -> AuditLog | None:
    """Remove the flags of `audit_options` from `flags`, and return the log; None if there is none.

    The log opens its file again at SIGHUP.

    Raises:
        StartupError: The file cannot be written.
    """
    path = flags.pop("audit_log")
    with_reads = flags.pop("audit_reads")
    if not path:
        return None
    audit = AuditLog(path, with_reads=with_reads)
    signal.signal(signal.SIGHUP, lambda _number, _frame: audit.reopen())
    return audit


def tls_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --tls-cert, --tls-key and --tls-ca. Pass their values to `configure_tls`."""
    for flag, text in (
        ("--tls-ca", "PEM file with the CA certificates that this process trusts."),
        ("--tls-key", "PEM file with the key of --tls-cert."),
        (
            "--tls-cert",
            "PEM file with this process's certificate, if you have an authority of your own.",
        ),
    ):
        command = click.option(flag, default="", metavar="FILE", help=text)(command)
    return command


def configure_tls(flags: dict[str, Any], role: tls.PeerRole) -> tls.CertificateFiles | None:
    """Remove the flags of `tls_options` from `flags`, and enable TLS if they were given.

    Returns:
        The files; None without TLS.

    Raises:
        InvalidArgumentError: Only some of the flags were given.
        StartupError: A file cannot be read, or the certificate is not valid for this role.
    """
    files = tls.certificate_files(*(flags.pop(name) for name in ("tls_cert", "tls_key", "tls_ca")))
    if files is not None:
        tls.set_identity(role, files)
    return files


def check_private_paths() -> None:
    """Check that sandboxes cannot read the secrets that the flags of this command name.

    Raises:
        InvalidArgumentError: A path is in a directory that sandboxes can read.
    """
    flags = click.get_current_context().params
    for name in _PRIVATE_PATHS:
        if flags.get(name) not in (None, "", "-"):
            check_private(flags[name], f"--{name.replace('_', '-')}")


def hide_join_secrets() -> None:
    """Remove the join secrets from the environment, so that child processes do not inherit them."""
    for name in _JOIN_SECRETS:
        os.environ.pop(f"{ENV_PREFIX}_{name.upper()}", None)


def check_join_token(text: str, flag: str = "--join-token") -> str:
    """Return the join token from a flag, which may be empty.

    Raises:
        InvalidArgumentError: The value is not a complete token.
    """
    text = text.strip()
    if text and not (tokens.is_token(text) and split_token(text)[1]):
        raise InvalidArgumentError(
            f"{flag}: is incomplete or misspelled: copy all that `prismctl invite` prints",
            field=flag,
        )
    return text


def run(command: click.Command, argv: Sequence[str] | None = None) -> int:
    """Run a daemon's command and return its exit status. Expected errors are printed as one line.

    Returns:
        0: stopped normally. 1: could not start or continue. 2: a flag is wrong. 130: interrupted.
    """
    name = command.name or "prism"
    if problem := installation.find_problem():
        print(f"{name}: {problem}", file=sys.stderr)
        return EXIT_FAILED
    process.raise_open_files_limit()
    process.forbid_core_files()
    try:
        result = command.main(
            args=list(argv) if argv is not None else None,
            prog_name=name,
            standalone_mode=False,
            auto_envvar_prefix=ENV_PREFIX,
        )
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except click.ClickException as error:
        message = " ".join(error.format_message().split())
        print(f"{name}: {message} (see {name} --help)", file=sys.stderr)
        return EXIT_USAGE
    except InvalidArgumentError as error:
        print(f"{name}: {error.message}", file=sys.stderr)
        return EXIT_USAGE
    except PrismError as error:
        print(f"{name}: {error.message}", file=sys.stderr)
        return EXIT_FAILED
    except (KeyboardInterrupt, click.Abort):
        return 130
    return int(result or 0)
