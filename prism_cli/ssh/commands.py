"""`prismctl ssh`: lets ssh, scp, rsync, git and editors work in sandboxes."""

import sys
from typing import Annotated, Any

import typer

from prism_cli.command import command
from prism_cli.settings import Format, Settings
from prism_cli.systems import require_unix
from prism_cli.terminal.output import write_lines, write_unless_table


@command(
    "setup",
    examples=[
        "prismctl ssh setup",
        "prismctl --api node1:8008,node2:8008 ssh setup",
        "prismctl ssh setup --remove",
    ],
)
def setup(
    settings: Settings,
    remove: Annotated[
        bool, typer.Option("--remove", help="Undo it: remove the line and the files.")
    ] = False,
) -> None:
    """Let ssh connect to sandboxes as NAME.prism.

    This adds a line to ~/.ssh/config, which includes a file for the hosts *.prism. With --api,
    --project, --region or --request-timeout, ssh uses these options too. Otherwise it uses the
    settings of prismctl.
    """
    require_unix("prismctl ssh")
    import shlex

    from prism_cli.ssh import client_config
    from prism_cli.ssh.hosts import ssh_directory
    from prism_client.config import load_config

    path = client_config.user_config()
    if remove:
        is_removed = client_config.exclude(ssh_directory() / "config")
        client_config.remove_files()
        message = f"removed the line from {path}" if is_removed else f"{path} has no such line"
        _write(settings, {"file": str(path), "changed": is_removed}, [message])
        return
    options = {
        # ssh runs prismctl in any directory, so the path of a socket must be absolute.
        "--api": settings.api and ",".join(load_config(settings.api).addresses),
        "--project": settings.project,
        "--region": settings.region,
        "--request-timeout": None
        if settings.request_timeout is None
        else f"{settings.request_timeout:.15g}",
    }
    config = client_config.write_config(
        [f"{name}={value}" for name, value in options.items() if value is not None]
    )
    is_new = client_config.include(config)
    lines = [f"{path} {'now includes' if is_new else 'already includes'} {config}"]
    ssh = "ssh"
    if not client_config.is_found_by_ssh():
        lines.append(
            "ssh does not read this file by itself, because HOME differs from /etc/passwd."
        )
        ssh = f"ssh -F {shlex.quote(str(path))}"
    lines += [
        f"To open a shell in a sandbox: {ssh} NAME.prism",
        "To undo this: prismctl ssh setup --remove",
    ]
    result = {"file": str(path), "changed": is_new, "included_file": str(config), "command": ssh}
    _write(settings, result, lines)


def _write(settings: Settings, result: dict[str, Any], lines: list[str]) -> None:
    if settings.format is Format.TABLE:
        write_lines(lines)
    write_unless_table(settings.format, result, result["file"])


@command("proxy", examples=["prismctl ssh proxy web.prism"])
def proxy(
    settings: Settings,
    host: Annotated[
        str,
        typer.Argument(
            metavar="HOST", help="Such as web.prism, or web.west.prism in another region."
        ),
    ],
) -> None:
    """Serve SSH on standard input and output. ssh runs this command as its ProxyCommand."""
    require_unix("prismctl ssh")
    _import_asyncssh()
    import asyncio
    from dataclasses import replace

    from prism_cli.ssh.hosts import is_region, parse_host
    from prism_cli.ssh.server import serve

    name, project, region = parse_host(host)
    if project and not region and asyncio.run(is_region(settings.client_config(), name, project)):
        project, region = None, project
    settings = replace(
        settings, project=project or settings.project, region=region or settings.region
    )
    asyncio.run(serve(settings.client_config(), name))


def _import_asyncssh() -> None:
    """Import asyncssh without its optional parts: the libraries liboqs and nettle, and X.509.

    For each connection, the search for the libraries runs ldconfig, gcc and ld, and importing X.509
    takes 18 ms. A pipe between two processes of one user needs none of them.
    """
    import ctypes.util

    sys.modules.setdefault("asyncssh.crypto.x509", None)  # type: ignore[arg-type]
    find_library = ctypes.util.find_library
    ctypes.util.find_library = lambda name: None
    try:
        import asyncssh  # noqa: F401
    finally:
        ctypes.util.find_library = find_library
