"""Starts nginx and HAProxy in front of processes of a test."""

import contextlib
import shutil
import socket
import subprocess
from pathlib import Path

import psutil

from prism_cli.access.authority import create_authority, issue
from tests import needs
from tests.rigs.control_node import ControlNode
from tests.rigs.ports import free_port
from tests.rigs.programs import ROOT
from tests.rigs.waiting import wait_for

#: The domain of the gateways in the files of deploy/.
DOMAIN = "sandboxes.example.org"
_DEPLOY = ROOT / "deploy"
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


class LoadBalancer:
    """One of the two programs, with the configuration from deploy/ and the addresses of a test."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.directory = directory
        self.api, self.web = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, nodes: list[ControlNode], first: str, second: str) -> None:
        """Start it in front of three control nodes and the addresses of two gateways."""
        file = _DEPLOY / ("haproxy.cfg" if self.name == "haproxy" else "nginx.conf")
        text = file.read_text()
        changes = {"gateway1:8080": first, "gateway2:8080": second}
        for index, node in enumerate(nodes, 1):
            port = node.metrics.rpartition(":")[2]
            changes[f"node{index}:8008 check port 9420"] = f"{node.api} check port {port}"
            changes[f"node{index}:8008"] = node.api
        directory = self.directory
        create_authority(directory / "authority", 1)
        certificate = issue(directory / "authority", "control", [DOMAIN, f"*.{DOMAIN}"], 1)
        key = certificate.with_name("control-key.pem")
        both = directory / "sandboxes.pem"
        both.write_bytes(certificate.read_bytes() + key.read_bytes())
        if self.name == "haproxy":
            changes |= {
                "log /dev/log": "log stderr",
                # A busy machine needs more than a second for a health check.
                "timeout connect 3s": "timeout connect 3s\n  timeout check 30s",
                "user haproxy": "",
                "group haproxy": "",
                "bind :8008": f"bind {self.api}",
                "bind :443": f"bind {self.web}",
                "/etc/haproxy/sandboxes.pem": str(both),
            }
        else:
            changes |= {
                "listen 8008": f"listen {self.api}",
                "listen 443": f"listen {self.web}",
                "/etc/nginx/sandboxes-key.pem": str(both),
                "/etc/nginx/sandboxes.pem": str(both),
                "include /etc/nginx/modules-enabled/*.conf;": "",
            }
        for old, new in changes.items():
            text = text.replace(old, new)
        port = int(self.api.rpartition(":")[2])
        self.process = start_proxy(self.name, text, port, directory)

    def end(self) -> None:
        if self.process is not None:
            self.process.terminate()
            self.process.wait(20)

    def used(self, nodes: list[ControlNode]) -> list[ControlNode]:
        """Return the control nodes to which the load balancer has connections."""
        assert self.process is not None
        own = psutil.Process(self.process.pid)
        ports = {
            connection.raddr.port
            for process in (own, *own.children(recursive=True))
            for connection in process.net_connections("tcp")
            if connection.raddr and connection.status == psutil.CONN_ESTABLISHED
        }
        return [node for node in nodes if int(node.api.rpartition(":")[2]) in ports]
