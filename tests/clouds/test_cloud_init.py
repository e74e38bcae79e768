"""What cloud-init does on a new machine, in a network namespace that looks like one."""

import sys
from pathlib import Path

import pytest
import yaml

from prism_control.scaling.clouds.cloud_init import user_data
from tests.rigs.programs import run_program

NETWORK = """
ip link set lo up
ip link add eth0 type veth peer name cloud
ip link set cloud up
ip link set eth0 up
ip address add 10.9.0.7/24 dev eth0
ip route add default via 10.9.0.1
"""
METADATA = """
ip address add 169.254.169.254/32 dev lo
ip address add 168.63.129.16/32 dev lo
"""
CONNECT = """
import socket

for address in ("169.254.169.254", "168.63.129.16", "10.9.0.7"):
    for port in (53, 80):
        with socket.create_server((address, port)):
            try:
                socket.create_connection((address, port), 5).close()
                print(address, port)
            except ConnectionRefusedError:
                pass
# Azure checks machines from this address.
with socket.create_server(("10.9.0.7", 7117)) as server:
    client = socket.create_connection(server.getsockname(), 5, source_address=("168.63.129.16", 0))
    with client, server.accept()[0] as connection:
        connection.sendall(b"healthy")
        print(client.recv(7).decode())
"""
#: The agent's client of the object store asks a server that plays the metadata service.
ASK_FOR_ROLE = """
import http.server
import threading

from prism_agent.data.object_store.bucket import Bucket, Location


class Metadata(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        print(self.path)

    def do_GET(self):
        self.send_error(404)


server = http.server.HTTPServer(("10.9.0.7", 80), Metadata)
threading.Thread(target=server.serve_forever, daemon=True).start()
Bucket(Location("bucket", "http://127.0.0.1:9"))
"""


def run(script: str) -> list[str]:
    """Run a shell script in a new network namespace, and return the lines that it prints."""
    command = ["unshare", "--map-root-user", "--net", "sh", "-euc", f"{NETWORK}{script}"]
    done = run_program(*command)
    assert done.stderr == ""
    return done.stdout.splitlines()


@pytest.fixture
def content() -> dict[str, list]:
    return yaml.safe_load(user_data({"control": ["node1:8008"]}, "cpu-1"))


def test_the_metadata_is_closed_except_for_names(content: dict[str, list], tmp_path: Path) -> None:
    files = {each["path"]: each["content"] for each in content["write_files"]}
    rules = tmp_path / "rules"
    program = tmp_path / "connect.py"
    rules.write_text(files["/etc/prism/metadata.nft"])
    program.write_text(CONNECT)
    # The agent starts several times.
    script = f"{METADATA}\nnft -f {rules}\nnft -f {rules}\n{sys.executable} {program}"
    assert run(script) == [
        "169.254.169.254 53",
        "168.63.129.16 53",
        "10.9.0.7 53",
        "10.9.0.7 80",
        "healthy",
    ]


def test_the_agent_gets_through_to_the_role(content: dict[str, list], tmp_path: Path) -> None:
    files = {each["path"]: each["content"] for each in content["write_files"]}
    rules = tmp_path / "rules"
    rules.write_text(files["/etc/prism/metadata.nft"].replace("169.254.169.254", "10.9.0.7"))
    (program := tmp_path / "ask.py").write_text(ASK_FOR_ROLE)
    variables = "AWS_EC2_METADATA_SERVICE_ENDPOINT=http://10.9.0.7 PYTHONPATH=${PYTHONPATH-}"
    requests = run(f"nft -f {rules}\nenv -i {variables} {sys.executable} {program}")
    assert "/latest/api/token" in requests


def test_agents_advertise_the_address_of_the_machine(
    content: dict[str, list], tmp_path: Path
) -> None:
    settings = tmp_path / "settings"
    run(content["runcmd"][0].replace("/etc/prism/prism-agent.env", str(settings)))
    assert settings.read_text() == "PRISM_ADVERTISE=10.9.0.7:7117\n"
