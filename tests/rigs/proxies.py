"""Starts nginx and HAProxy in front of processes of a test."""

import contextlib
import shutil
import socket
import subprocess
from pathlib import Path

from tests import needs
from tests.rigs.waiting import wait_for

#: Debian's nginx keeps large requests in directories of a package that is not installed.
_NGINX_PATHS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def start_proxy(
    name: str, configuration: str, port: int, directory: Path
) -> subprocess.Popen[bytes]:
    """Start `nginx` or `haproxy`, and wait until it accepts connections at the port."""
    needs.programs(name).check()
    file = directory / "configuration"
    log = directory / "log"
    command = ["haproxy", "-db", "-f", str(file)]
    if name == "nginx":
        paths = " ".join(f"{each}_temp_path {directory}/{each};" for each in _NGINX_PATHS)
        configuration = configuration.replace("http {", f"http {{ access_log off; {paths}")
        options = f"daemon off; pid {directory}/pid; error_log stderr;"
        if "stream {" in configuration:
            options += f"load_module {shutil.which('ngx_stream_module.so')};"
        command = ["nginx", "-c", str(file), "-g", options]
    file.write_text(configuration)
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)

    def is_open() -> bool:
        assert process.poll() is None, log.read_text()
        with contextlib.suppress(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port), timeout=10).close()
            return True
        return False

    wait_for(name, is_open)
    return process
