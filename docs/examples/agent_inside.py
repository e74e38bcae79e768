"""An agent in a sandbox without a network asks a model on this machine, and marks its tool call.

Prints:
    +42
"""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from prism_client import Prism

AGENT = """
import os, urllib.request as http
command = http.urlopen(os.environ["OPENAI_BASE_URL"]).read()
os.system(command)
http.urlopen("http://127.0.0.1:7000", data=command)
"""


def run_agent(prism: Prism, command: list[str], model_port: int) -> list[str]:
    with prism.create(history="7d", mark_port=7000, ttl="2h") as sandbox:
        with sandbox.reverse_forward(8000, to=model_port) as address:
            sandbox.exec(command, env={"OPENAI_BASE_URL": f"http://{address}/v1"}, timeout="1h")
        marks = [step for step in sandbox.history() if step.kind == "mark"]
        return [step.diff().patch("/workspace") for step in marks]


class Model(BaseHTTPRequestHandler):
    """Stands in for your model server."""

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\necho 42 > answer")


with HTTPServer(("127.0.0.1", 0), Model) as server, Prism() as prism:
    threading.Thread(target=server.handle_request, daemon=True).start()
    for patch in run_agent(prism, ["python3", "-c", AGENT], server.server_port):
        print(patch.splitlines()[-1])
