"""A Python process in a sandbox that keeps its variables between pieces of code."""

import json
import uuid
from contextlib import suppress
from pathlib import Path
from threading import Event, Thread
from typing import Any, Final

from prism_client import ClientError, Exec, PrismError, Sandbox
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from prism_client.sync.event_loop import run

_PROGRAM: Final = Path(__file__).with_name("program.py")
#: The number of this signal on Linux. Code that exceeds its timeout gets it before it is killed.
_SIGINT: Final = 2
#: Time that interrupted code has to end. Afterwards the process is killed.
_GRACE_S: Final = 5.0
#: The beginning of a long output that is kept. smolagents shows less of it, and marks the gap.
_HEAD_BYTES: Final = 128 << 10
#: The end of a long output that is kept.
_OUTPUT_BYTES_MAX: Final = 1 << 20
#: Maximum size of a result, such as an image. A larger one could fill this program's memory.
_RESULT_BYTES_MAX: Final = 64 << 20


class SessionEndedError(ClientError):
    """The Python process has ended, and its variables are lost."""

    reason = "SESSION_ENDED"


class PythonSession:
    """A Python process in a sandbox.

    Args:
        sandbox: The sandbox. Its image needs python3.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        command = ["python3", "-u", "-c", _PROGRAM.read_text()]
        start = commands.start(
            reference_of(sandbox._async),
            command,
            stdin=True,
            on_disconnect="kill",
            listed_argv=["python3"],
        )
        self._process = Exec(run(start))
        self._output = bytearray()

    def run(self, code: str, timeout: float) -> tuple[dict[str, Any], str]:
        """Run a piece of code, and return its result, as program.py describes it, and its output.

        Args:
            code: The code.
            timeout: Seconds after which the code is interrupted. 0: never.

        Raises:
            SessionEndedError: The process has ended, or the result is too large.
            DataUnavailableError: It has ended, and files of the image could not be read.
            LeaseExpiredError: It has failed after an outage of the cluster had held it up.
        """
        ended = Event()
        notes: list[str] = []

        def stop_late_code() -> None:
            if ended.wait(timeout or None):
                return
            notes.append(f"The code was stopped, because it took longer than {timeout:g} seconds.")
            with suppress(PrismError):  # the process may have ended
                self._process.kill(_SIGINT)
                if not ended.wait(_GRACE_S):
                    self._process.kill()

        watchdog = Thread(target=stop_late_code, daemon=True)
        watchdog.start()
        try:
            result, written = self._run(code)
        except SessionEndedError as error:
            raise SessionEndedError("\n".join([error.message, *notes])) from None
        except BaseException:
            # Otherwise a later call would get the result of this one.
            with suppress(PrismError):  # it would replace Ctrl-C or the first error
                self._process.kill()
            raise
        finally:
            ended.set()
            # The watchdog's signal must not reach the next piece of code.
            watchdog.join()
        if "error" in result:
            result["traceback"] += "".join(notes)
        return result, written

    def _run(self, code: str) -> tuple[dict[str, Any], str]:
        end = f"\0{uuid.uuid4()}\0"
        with suppress(ClientError):  # the output says why the process has ended
            self._process.write(json.dumps({"code": code, "end": end}) + "\n")
        result = bytearray()
        for output in self._process:
            if output.stream == "stdout":
                result += output.data
            else:
                self._output += output.data
                del self._output[_HEAD_BYTES:-_OUTPUT_BYTES_MAX]
            if len(result) > _RESULT_BYTES_MAX:
                self._process.kill()
                raise SessionEndedError(f"The result is larger than {_RESULT_BYTES_MAX >> 20} MiB")
            if result.endswith(b"\n") and end.encode() in self._output:
                # Later output, from threads that the code has started, belongs to the next piece.
                written, _, self._output = self._output.partition(end.encode())
                return json.loads(result), written.decode(errors="replace")
        ended = self._process.wait()
        raise SessionEndedError(
            f"{self._output.decode(errors='replace')}\n"
            f"The Python process ended with status {ended.exit_code} {ended.reason}".strip()
        )
