"""The configuration that makes `ssh NAME.prism` run prismctl."""

import contextlib
import glob
import os
import pwd
import re
import shlex
import sys
from pathlib import Path
from typing import Final

from prism_cli.files import errors_of
from prism_cli.ssh.hosts import DEFAULT_USER, DOMAIN, load_host_key, ssh_directory
from prism_cli.terminal.errors import CliError
from prism_client.atomic_files import write_atomically

_COMMENT: Final = "# Added by `prismctl ssh setup`. To remove it: prismctl ssh setup --remove"
#: ssh stores the host key under this alias, so that all sandboxes share one host key.
_KEY_ALIAS: Final = f"sandboxes.{DOMAIN}"


def user_config() -> Path:
    """Return the path of the user's configuration of ssh, which need not exist."""
    return Path(os.path.expanduser("~/.ssh/config"))


def is_found_by_ssh() -> bool:
    """Return whether ssh reads `user_config`. It ignores HOME, and asks /etc/passwd."""
    try:
        home = pwd.getpwuid(os.getuid()).pw_dir
    except KeyError:  # ssh refuses to run for such a user
        return False
    return os.path.realpath(home) == os.path.realpath(os.path.expanduser("~"))


def write_config(options: list[str]) -> Path:
    """Write the configuration and the host key for sandboxes, and return its path.

    `options` are global options for prismctl.

    Raises:
        CliError: A file cannot be written.
    """
    directory = ssh_directory()
    config = directory / "config"
    known_hosts = directory / "known_hosts"
    public = load_host_key().export_public_key().decode().strip()
    _write(known_hosts, f"{_KEY_ALIAS} {public}\n")
    # ssh gives the command to a shell, and checks host names only since its version 9.6. So the
    # name is quoted, and names with a quote do not match.
    proxy = shlex.join([*_program(), *options, "ssh", "proxy"]).replace("%", "%%")
    _write(
        config,
        f"""# Written by `prismctl ssh setup`.
Host *.{DOMAIN} "!*'*"
    ProxyCommand {proxy} '%h'
    User {DEFAULT_USER}
    HostKeyAlias {_KEY_ALIAS}
    UserKnownHostsFile {_quote(known_hosts)}
    GlobalKnownHostsFile /dev/null
    StrictHostKeyChecking yes
    UpdateHostKeys no
    CheckHostIP no
    HostKeyAlgorithms ssh-ed25519
    PubkeyAuthentication no
    Ciphers aes128-gcm@openssh.com
    Compression no
    ForwardAgent no
    ForwardX11 no
""",
    )
    return config


def include(config: Path) -> bool:
    """Add a line to the user's configuration that includes another file.

    Returns:
        Whether the line is new.

    Raises:
        CliError: The file cannot be read or written.
    """
    path = user_config()
    text = _read(path)
    line = _include_line(config)
    if line in text.splitlines():
        return False
    with errors_of(path.parent):
        path.parent.mkdir(mode=0o700, exist_ok=True)
    # Insert the line at the top. Further down, it would become part of a `Host` section.
    _write(path, f"{_COMMENT}\n{line}\n{text and chr(10)}{text}")
    return True


def exclude(config: Path) -> bool:
    """Remove the line that `include` added, and delete the file if it is then empty.

    Returns:
        Whether there was such a line.
    """
    path = user_config()
    remaining = text = _read(path)
    # Version 0.1.0 wrote the second form.
    for line in (_include_line(config), f"Include {_quote(config)}"):
        for block in (f"{_COMMENT}\n{line}\n\n", f"{_COMMENT}\n{line}\n"):
            remaining = remaining.replace(block, "")
        remaining = "".join(
            each for each in remaining.splitlines(keepends=True) if each.strip() != line
        )
    if remaining == text:
        return False
    if remaining or path.is_symlink():
        _write(path, remaining)
    else:
        with errors_of(path):
            path.unlink()
        with contextlib.suppress(OSError):  # not empty
            path.parent.rmdir()
    return True


def remove_files() -> None:
    """Delete what `write_config` has written."""
    for name in ("config", "known_hosts", "host_key"):
        with errors_of(ssh_directory() / name):
            (ssh_directory() / name).unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # not empty, or not there
        ssh_directory().rmdir()


def _program() -> list[str]:
    """Return the command line of this prismctl."""
    program = os.path.abspath(sys.argv[0])
    if os.path.basename(program) == "prismctl" and os.access(program, os.X_OK):
        return [program]
    # `ssh` runs it in any directory, from which Python must not import modules.
    return [sys.executable, "-P", "-m", "prism_cli"]


def _include_line(config: Path) -> str:
    """Return the line that includes a file. ssh reads its path as a pattern of file names."""
    # Only OpenSSH 9.9 and later expand % here, so no escape works in all versions, but "?" does.
    pattern = re.sub(r"[%\\]", "?", glob.escape(str(config)))
    return f"Include {_quote(Path(pattern))}"


def _quote(path: Path) -> str:
    """Return a path for the configuration of ssh, in which % begins a token."""
    if '"' in str(path) or "${" in str(path) or not str(path).isprintable():
        raise CliError(f"{path!r}: ssh cannot use a path with quotes, ${{ or control characters")
    return '"{}"'.format(str(path).replace("%", "%%"))


def _read(path: Path) -> str:
    with errors_of(path):
        # Line endings and bytes that are not UTF-8 stay as they are.
        return path.read_bytes().decode(errors="surrogateescape") if path.exists() else ""


def _write(path: Path, text: str) -> None:
    """Replace a file atomically, and keep its mode. If it is a link, replace its target."""
    with errors_of(path):
        target = path.resolve()
        mode = target.stat().st_mode & 0o777 if target.exists() else 0o600
        with write_atomically(target) as file:
            file.write(text.encode(errors="surrogateescape"))
            os.fchmod(file.fileno(), mode)
