"""The server of the code interpreter. This directory is copied into a sandbox, and runs there.

It needs only Python 3.8 or later, without packages. The server listens on a port of the sandbox.
Each context is a process of `context.py`, which keeps its variables.

The server sends a line for each execution through a pipe: the code, and then the names and values
of environment variables, all in base64. The context answers through another pipe, with lines of
JSON. Other output comes from its stdout and stderr, where it writes a mark after each execution.

The arguments are the file that lists the contexts for the next server, and perhaps the name of a
user who may change the files that cells create.
"""

import base64
import codecs
import collections
import contextlib
import http.server
import json
import os
import pwd
import queue
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid

#: E2B's SDKs expect the code interpreter on this port of a sandbox.
PORT = 49999
#: Marks the end of an execution in stdout and stderr.
MARK = b"\0prism-end\0"
#: After this time without output of the code, check whether the client is still connected.
CLIENT_CHECK_S = 0.2
#: Clients and proxies close a connection that is silent for a minute or more.
KEEPALIVE_S = 5
#: A cell whose client has gone gets this time to end. Then its process is killed if another cell
#: waits. Code in C sees no interruption, but may end soon, and a kill loses all variables.
INTERRUPT_GRACE_S = 10
#: Tells a model that its variables are lost. The placeholder is the cause.
NOTICE = (
    "Note: the interpreter was restarted before this cell, because {}. The variables, imports and "
    "functions of earlier cells are lost: define them again if you need them.\n"
)
STUCK = "an earlier cell did not stop after its timeout"
ENDED = "its process had ended"
RESTARTED = "the sandbox was restarted or copied without its memory"
#: A larger request gets the status 413.
BODY_BYTES_MAX = 64 * 1024 * 1024
HERE = os.path.dirname(os.path.abspath(__file__))
CONTEXT = os.path.join(HERE, "context.py")
NAMES = {"python3": "python", "sh": "bash", "js": "javascript", "ts": "typescript"}


def to_base64(text):
    """Return a text in base64."""
    return base64.b64encode(text.encode("utf-8", "replace")).decode()


def find_language(name):
    """Return the language with a name."""
    name = (name or "python").lower()
    return NAMES.get(name, name)


class Context:
    """A process that keeps the variables of its executions.

    A context of an earlier server has an id already. Its process starts with its next execution.
    """

    def __init__(self, language, cwd, context_id=None):
        self.id = context_id or str(uuid.uuid4())
        self.language = language
        self.cwd = cwd
        self.lock = threading.Lock()
        #: An entry for each execution that waits for the lock.
        self.waiting = []
        #: Whether a client may rely on variables: code has run, and no client has seen their end.
        self.is_used = False
        #: Why the variables are lost, until a client has been told.
        self.loss = None
        self.process = None
        if context_id is None:
            self.start()

    def is_running(self):
        """Return whether the process runs."""
        return self.process is not None and self.process.poll() is None

    def start(self):
        """Start the process."""
        request_read, request_write = os.pipe()
        result_read, result_write = os.pipe()
        pipes = (request_read, result_write)
        self.process = subprocess.Popen(
            [sys.executable, CONTEXT, self.language, *map(str, pipes)],
            cwd=self.cwd,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=pipes,
            start_new_session=True,
        )
        os.close(request_read)
        os.close(result_write)
        self.requests = os.fdopen(request_write, "w")
        self.events = queue.Queue()
        for read in (
            lambda: self.read_results(os.fdopen(result_read, "r"), self.events),
            lambda: self.read_output(self.process.stdout, "stdout", self.events),
            lambda: self.read_output(self.process.stderr, "stderr", self.events),
        ):
            threading.Thread(target=read, daemon=True).start()
        output = ""
        while (event := self.events.get())["type"] != "ready":
            if event["type"] in ("ended", "refused"):
                self.stop()
                raise ValueError(event.get("text") or f"{self.language} does not start: {output}")
            output += event.get("text", "")

    @staticmethod
    def read_results(pipe, events):
        """Pass on the results of the process, and its end."""
        # A signal can cut off a line.
        with pipe, contextlib.suppress(ValueError):
            for line in pipe:
                events.put(json.loads(line))
        events.put({"type": "ended"})

    @staticmethod
    def read_output(pipe, name, events):
        """Pass on the output of the process."""
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        rest = b""
        while True:
            data = os.read(pipe.fileno(), 65536)
            if not data:
                pipe.close()
                return
            parts = (rest + data).split(MARK)
            rest = b""
            for number, part in enumerate(parts):
                if number == len(parts) - 1:
                    # The end of the data can be the beginning of a mark.
                    for size in range(min(len(part), len(MARK) - 1), 0, -1):
                        if MARK.startswith(part[-size:]):
                            part, rest = part[:-size], part[-size:]
                            break
                text = decoder.decode(part)
                if text:
                    events.put({"type": name, "text": text, "timestamp": time.time_ns()})
                if number < len(parts) - 1:
                    events.put({"type": "mark"})

    def run(self, code, environment, is_connected):
        """Run code, and yield the events. If the client disconnects, interrupt it."""
        self.waiting.append(is_connected)
        try:
            while not self.lock.acquire(timeout=KEEPALIVE_S):
                if not is_connected():
                    return
                yield {"type": "keepalive"}
        finally:
            self.waiting.remove(is_connected)
        try:
            if is_connected():
                yield from self.run_with_notice(code, environment, is_connected)
        finally:
            self.lock.release()

    def run_with_notice(self, code, environment, is_connected):
        """Run code, and say first if the variables of earlier executions are lost."""
        if not self.is_running():
            if self.is_used:
                self.loss = self.loss or ENDED
            self.start()
        if not self.is_used:
            self.is_used = True
            CONTEXTS.save()
        notice = NOTICE.format(self.loss) if self.loss else ""
        if notice:
            yield {"type": "stderr", "text": notice, "timestamp": time.time_ns()}
        for event in self.run_with_lock(code, environment, is_connected):
            if notice and event["type"] == "error":  # many programs then show only the error
                event["value"] += f"\n{notice}"
                event["traceback"] += f"\n{notice}"
            yield event
        if is_connected():  # after a timeout, a client drops what it has got
            self.loss = None

    def run_with_lock(self, code, environment, is_connected):
        """Do the work of `run`, after earlier executions have ended."""
        words = [code, *(word for pair in environment.items() for word in pair)]
        self.requests.write(" ".join(to_base64(str(word)) for word in words) + "\n")
        self.requests.flush()
        # Wait for three end marks: in stdout, in stderr and in the results.
        marks_left = 3
        last = None
        sent_s = checked_s = connected_s = time.monotonic()
        while marks_left:
            if time.monotonic() >= checked_s + CLIENT_CHECK_S:
                checked_s = time.monotonic()
                if is_connected():
                    connected_s = checked_s
                elif self.waiting and checked_s > connected_s + INTERRUPT_GRACE_S:
                    self.loss = STUCK
                    self.stop()
                    return
                else:
                    self.interrupt()
            try:
                event = self.events.get(timeout=CLIENT_CHECK_S)
            except queue.Empty:
                if self.process.poll() is not None:  # a forked child keeps the pipes open
                    self.events.put({"type": "ended"})
                elif time.monotonic() > sent_s + KEEPALIVE_S:
                    yield {"type": "keepalive"}
                    sent_s = time.monotonic()
                continue
            sent_s = time.monotonic()
            if event["type"] == "ended":
                self.stop()
                if is_connected():
                    self.is_used = False
                value = "the context has ended, and its variables are lost"
                yield {"type": "error", "name": "Ended", "value": value, "traceback": value}
                return
            if event["type"] == "number_of_executions":
                last = event
            elif event["type"] != "mark":
                yield event
                continue
            marks_left -= 1
        yield last

    def interrupt(self):
        """Interrupt the code that the process runs."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGINT)

    def restart(self):
        """Replace the process. A running execution ends with an error."""
        self.stop()
        with self.lock:
            if not self.is_running():
                self.is_used = False
                self.loss = None
                self.start()

    def stop(self):
        """End the process."""
        if self.process is None:
            return
        with contextlib.suppress(OSError):
            self.requests.close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Contexts:
    """All contexts. There is one for each language that was used without a context."""

    def __init__(self):
        self.all = {}
        self.defaults = {}
        #: One lock for each language, so that a kernel that starts does not delay the others.
        self.locks = collections.defaultdict(threading.Lock)
        #: The file that lists the contexts; None if there is none.
        self.path = None
        self.saving = threading.Lock()

    def load(self, path):
        """Take over the contexts of an earlier server, whose variables have ended with it."""
        self.path = path
        # The file is missing at the first start, and code in the sandbox can damage it.
        with contextlib.suppress(OSError, ValueError, TypeError), open(path) as file:
            for context_id, language, cwd, is_default, is_used in json.load(file):
                if is_default or not os.path.isdir(cwd):
                    cwd = os.getcwd()
                context = self.all[context_id] = Context(language, cwd, context_id)
                context.is_used = is_used
                context.loss = RESTARTED if is_used else None
                if is_default:
                    self.defaults[language] = context

    def save(self):
        """List the contexts for the next server. Code must still run if the disk is full."""
        if self.path is None:
            return
        with self.saving, contextlib.suppress(OSError):
            rows = [
                [it.id, it.language, it.cwd, self.defaults.get(it.language) is it, it.is_used]
                for it in list(self.all.values())
            ]
            with open(f"{self.path}.new", "w") as file:
                json.dump(rows, file)
                file.flush()
                os.fsync(file.fileno())
            os.replace(file.name, self.path)

    def create(self, language, cwd):
        """Create a context."""
        if cwd and not os.path.isdir(cwd):
            raise ValueError(f"cwd: {cwd} is not a directory")
        context = Context(find_language(language), cwd or os.getcwd())
        self.all[context.id] = context
        return context

    def find(self, context_id, language):
        """Return a context by its id, or the default one of a language."""
        if context_id:
            return self.all[context_id]
        name = find_language(language)
        with self.locks[name]:
            if name not in self.defaults or self.defaults[name].id not in self.all:
                self.defaults[name] = self.create(name, None)
            return self.defaults[name]

    def list(self):
        """Return all contexts, beginning with the default Python context."""
        first = self.find(None, "python")
        return [first, *(each for each in list(self.all.values()) if each is not first)]


CONTEXTS = Contexts()


class Handler(http.server.BaseHTTPRequestHandler):
    """Serves the requests of E2B's packages."""

    protocol_version = "HTTP/1.1"

    def answer(self, status, value):
        """Respond with JSON."""
        body = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        # Otherwise an unread body would be the next request, whose token no gateway has checked.
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def describe(self, context):
        """Return a context as clients see it."""
        return {"id": context.id, "language": context.language, "cwd": context.cwd}

    def handle_request(self):
        """Serve any request."""
        size = int(self.headers.get("Content-Length") or 0)
        if size > BODY_BYTES_MAX:
            self.answer(413, {"message": "the request is too large"})
            return
        parts = self.path.partition("?")[0].strip("/").split("/")
        needs_body = self.command == "POST" and parts in (["execute"], ["contexts"])
        if needs_body and "Transfer-Encoding" in self.headers:
            self.answer(411, {"message": "the request needs the header Content-Length"})
            return
        try:
            body = json.loads(self.rfile.read(size) or b"{}")
            if not isinstance(body, dict):
                raise ValueError("the body is not a JSON object")
            if self.command == "POST" and parts == ["execute"]:
                self.execute(body)
            elif self.command == "POST" and parts == ["contexts"]:
                context = CONTEXTS.create(body.get("language"), body.get("cwd"))
                CONTEXTS.save()
                self.answer(201, self.describe(context))
            elif self.command == "GET" and parts == ["contexts"]:
                self.answer(200, [self.describe(each) for each in CONTEXTS.list()])
            elif self.command == "POST" and parts[0] == "contexts" and parts[2:] == ["restart"]:
                context = CONTEXTS.all[parts[1]]
                context.restart()
                CONTEXTS.save()
                self.answer(200, self.describe(context))
            elif self.command == "DELETE" and parts[0] == "contexts" and len(parts) == 2:
                CONTEXTS.all.pop(parts[1]).stop()
                CONTEXTS.save()
                self.answer(200, {})
            elif self.command == "GET" and parts == ["health"]:
                self.answer(200, "OK")
            else:
                self.answer(404, {"message": "not found"})
        except KeyError as error:
            self.answer(404, {"message": f"context {error} not found"})
        except (OSError, ValueError) as error:
            self.answer(400, {"message": str(error)})

    do_GET = do_POST = do_DELETE = handle_request

    def execute(self, body):
        """Run code, and send each event as a line.

        The lines are chunks, so that a client sees if the sandbox has ended before the last one.
        """
        if not isinstance(body.get("code"), str):
            raise ValueError("code must be a string")
        if body.get("context_id") and body.get("language"):
            raise ValueError("context_id and language exclude each other")
        environment = body.get("env_vars") or {}
        for name, value in environment.items():
            if not name or "=" in name or "\0" in f"{name}{value}":
                raise ValueError(f"env_vars: the name or the value of {name!r} is not valid")
        context_id = body.get("context_id")
        language = find_language(body.get("language"))
        # The response does not wait for Python, which starts with the server, because clients wait
        # only a short time for headers. Any other language can be missing, which needs a different
        # HTTP status.
        is_python = not context_id and language == "python"
        context = None if is_python else CONTEXTS.find(context_id, language)
        self.send_response(200)
        self.send_header("Content-Type", "application/x-ndjson")
        self.send_header("Transfer-Encoding", "chunked")
        self.send_header("Connection", "close")
        self.end_headers()
        self.close_connection = True
        is_open = True
        try:
            context = context or CONTEXTS.find(None, language)
            for event in context.run(body["code"], environment, self.is_connected):
                if is_open:
                    try:
                        self.send_chunk(json.dumps(event).encode() + b"\n")
                    except OSError:
                        is_open = False
                        # With a keepalive, the code that runs may belong to another client.
                        if event["type"] != "keepalive":
                            context.interrupt()
        except (OSError, ValueError) as error:  # the context does not start
            event = {"type": "error", "name": "ContextError", "value": str(error), "traceback": ""}
            with contextlib.suppress(OSError):
                self.send_chunk(json.dumps(event).encode() + b"\n")
        if is_open:
            with contextlib.suppress(OSError):
                self.send_chunk(b"")

    def send_chunk(self, data):
        """Send a part of the response; an empty one is the last."""
        self.wfile.write(b"%x\r\n%b\r\n" % (len(data), data))
        self.wfile.flush()

    def is_connected(self):
        """Return whether the client still waits."""
        if not select.select([self.connection], [], [], 0)[0]:
            return True
        with contextlib.suppress(OSError):
            return bool(self.connection.recv(1, socket.MSG_PEEK))
        return False

    def log_message(self, *_arguments):
        """Log nothing."""


def start_python():
    """Start the context that most clients use first. Kernels need more than a second."""
    with contextlib.suppress(OSError, ValueError):  # the first execution reports it
        CONTEXTS.find(None, "python")


def share_files(user):
    """Let a user change the files that cells create, although they belong to root."""
    with contextlib.suppress(KeyError, OSError):  # code may have removed the user
        os.setgid(pwd.getpwnam(user).pw_gid)
        os.umask(0o002)


def main(path, user=None):
    """Run the server."""
    # Listen first: a second server must fail before it starts a kernel.
    server = http.server.ThreadingHTTPServer(("127.0.0.1", PORT), Handler)
    CONTEXTS.load(path)
    if user:
        share_files(user)
    threading.Thread(target=start_python, daemon=True).start()
    server.daemon_threads = True
    server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
