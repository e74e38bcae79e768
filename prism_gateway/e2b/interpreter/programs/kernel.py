"""Runs code in a Jupyter kernel. `context.py` uses it if the image has the package jupyter_client.

The kernel belongs to the process group of the context. So the signals of `server.py` reach it.
"""

import json
import os
import queue
import re
import signal
import subprocess
import sys
import tempfile
import time

from jupyter_client import BlockingKernelClient
from jupyter_client.connect import write_connection_file
from jupyter_client.kernelspec import KernelSpecManager

#: After this time without a message, check whether the kernel still runs.
POLL_INTERVAL_S = 0.5
#: Kernels need a second or two, but longer on a busy node.
START_TIMEOUT_S = 120
COLORS = re.compile(r"\x1b\[[0-9;]*m")
SETUP = os.path.join(os.path.dirname(os.path.abspath(__file__)), "setup_ipython.py")
NODE = ("process.env[{}] = {}", "delete process.env[{}]")
#: Code that sets an environment variable, and code that removes it.
VARIABLES = {
    "javascript": NODE,
    "typescript": NODE,
    "python": ("__import__('os').environ[{}] = {}", "__import__('os').environ.pop({}, None)"),
    "r": ("do.call(Sys.setenv, setNames(list({1}), {0}))", "Sys.unsetenv({})"),
}
#: Types of results, and their names in the responses.
RESULT_FORMATS = {
    "text/plain": "text",
    "text/html": "html",
    "text/markdown": "markdown",
    "text/latex": "latex",
    "image/svg+xml": "svg",
    "image/png": "png",
    "image/jpeg": "jpeg",
    "application/pdf": "pdf",
    "application/json": "json",
    "application/javascript": "javascript",
    "e2b/data": "data",
    "e2b/chart": "chart",
}


def find_kernel(language):
    """Return the image's kernel for a language, or the kernel with this name; else None."""
    specs = KernelSpecManager().get_all_specs()
    # Kernels for TypeScript also run JavaScript.
    for wanted in (language, *(["typescript"] if language == "javascript" else ())):
        for name, each in specs.items():
            if wanted in (name, each["spec"]["language"].lower()):
                return each["spec"]
    return None


def to_literal(text):
    """Return a string literal for source code. It is like JSON, but without surrogate pairs."""
    return json.dumps(text, ensure_ascii=False)


def to_result(data, is_main):
    """Return a result for the client."""
    result = {"type": "result", "is_main_result": is_main}
    result.update(
        {RESULT_FORMATS[kind]: value for kind, value in data.items() if kind in RESULT_FORMATS}
    )
    extra = {kind: value for kind, value in data.items() if kind not in RESULT_FORMATS}
    if extra:
        result["extra"] = extra
    if "text" in result:
        text = COLORS.sub("", result["text"])
        # E2B shows the text of a string without quotes.
        is_string = is_main and len(text) > 1 and text[0] == text[-1] and text[0] in "'\""
        result["text"] = text[1:-1] if is_string else text
    return result


class KernelRunner:
    """Runs code in a kernel.

    Args:
        language: The kernel's language.
        send: Sends an event to the server.

    Raises:
        LookupError: The image has no kernel for the language.
    """

    def __init__(self, language, send):
        spec = find_kernel(language)
        if spec is None:
            raise LookupError("the image has no Jupyter kernel for " + language)
        self.language = spec["language"].lower()  # the client may have named the kernel
        self.send = send
        self.count = 0
        # Kernel and client read the file only when they start.
        with tempfile.TemporaryDirectory(prefix="kernel-") as directory:
            self.connect(spec, os.path.join(directory, "connection.json"))
        if self.language == "python":
            self.run_silently(f"exec(open({SETUP!r}).read(), {{}})")

    def connect(self, spec, path):
        """Start the kernel, and wait until it answers."""
        write_connection_file(path)
        command = [each.replace("{connection_file}", path) for each in spec["argv"]]
        # As in Jupyter: pip writes "python" into the spec, but many images have only `python3`.
        if command[0] == "python":
            command[0] = sys.executable
        self.process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, env=dict(os.environ, **spec.get("env", {}))
        )
        self.client = BlockingKernelClient(connection_file=path)
        self.client.load_connection_file()
        self.client.start_channels(hb=False)  # a busy kernel would miss heartbeats
        end_s = time.monotonic() + START_TIMEOUT_S
        while not self.has_answered():
            if time.monotonic() > end_s:
                self.process.kill()
                self.process.wait()
                sys.exit("the kernel does not answer")

    def has_answered(self):
        """Return whether the kernel has started, and its messages arrive."""
        self.client.kernel_info()
        return self.receive() is not None

    def receive(self):
        """Return the next message of the kernel; None if there is none yet."""
        try:
            return self.client.get_iopub_msg(timeout=POLL_INTERVAL_S)
        except queue.Empty:
            if self.process.poll() is not None:
                sys.exit("the kernel has ended")
            return None

    def run(self, code, environment):
        """Run code with additional environment variables."""
        # SIGINT is meant for the kernel, which is in the same process group.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        if environment and self.language not in VARIABLES:
            value = f"envs cannot be set for {self.language}; set them when you create the sandbox"
            self.send({"type": "error", "name": "ContextError", "value": value, "traceback": ""})
            return
        self.set_variables(environment)
        has_failed = False
        for kind, content in self.execute(code, silent=False):
            if kind == "stream":
                event = {"type": content["name"], "text": content["text"]}
                self.send(dict(event, timestamp=time.time_ns()))
            elif kind in ("display_data", "execute_result"):
                self.send(to_result(content["data"], kind == "execute_result"))
            elif kind == "execute_input":
                self.count = content["execution_count"]
            elif kind == "error" and not has_failed:
                has_failed = True
                trace = COLORS.sub("", "\n".join(content["traceback"]))
                error = {"type": "error", "name": content["ename"], "value": content["evalue"]}
                self.send(dict(error, traceback=trace))
        self.set_variables({name: os.environ.get(name) for name in environment})

    def set_variables(self, variables):
        """Set environment variables of the kernel. Those that are None are removed."""
        add, remove = VARIABLES.get(self.language, ("", ""))
        lines = [
            remove.format(to_literal(name))
            if value is None
            else add.format(to_literal(name), to_literal(value))
            for name, value in variables.items()
        ]
        if lines:
            self.run_silently("\n".join(lines))

    def run_silently(self, code):
        """Run code that has no results."""
        for _ in self.execute(code, silent=True):
            pass

    def execute(self, code, silent):
        """Run code, and yield the types and the contents of the kernel's messages."""
        request = self.client.execute(code, silent=silent, allow_stdin=False)
        while True:
            message = self.receive()
            if message is None or message["parent_header"].get("msg_id") != request:
                continue
            kind = message["msg_type"]
            content = message["content"]
            if kind == "status" and content["execution_state"] == "idle":
                return
            yield kind, content
