"""Preludes that give the daemons shorter retention times, and a planted bug if one is wanted.

Leases, elections and timeouts keep their real values.
"""

import asyncio
import os
import time
from datetime import timedelta
from functools import lru_cache, partial
from typing import Any, Final
from unittest import mock

#: The environment variable with the seconds that stand for an hour of retention.
HOUR: Final = "SOAK_HOUR_S"
#: The environment variable with the planted bugs.
PLANT: Final = "SOAK_PLANT"
#: How long a certificate is valid.
CERTIFICATE_S: Final = 600
#: The age of a certificate at its renewal.
RENEWAL_S: Final = 60
#: Longer than a call may take, because its retries need their request id.
_REQUESTS_MS: Final = 240_000


def _replace(module: str, **values: object) -> None:
    """Replace attributes before other modules import them. Fails if one does not exist."""
    mock.patch.multiple(module, **values).start()  # type: ignore[call-overload]


def _shorten_certificates() -> None:
    from prism_daemon_base.certificates import CLOCK_SKEW, Validity

    _replace(
        "prism_daemon_base.certificates",
        DEFAULT_VALIDITY=Validity(timedelta(seconds=CERTIFICATE_S), CLOCK_SKEW),
        RENEW_S=CERTIFICATE_S - RENEWAL_S,
    )


def _shrink_control_caches() -> None:
    """Let caches that are made for thousands of sandboxes fill up before the reference is taken."""
    from prism_control.encoding import row_bytes
    from prism_control.state.events import EventRing

    times = lru_cache(256)(row_bytes._times.__wrapped__)  # noqa: SLF001
    _replace(row_bytes.__name__, _times=times)
    _replace(
        "prism_control.state.tables", EventRing=partial(EventRing, capacity=1024), _SPECS_MAX=128
    )
    _shrink_header_cache()


def _shrink_header_cache() -> None:
    _replace("prism_daemon_base.grpc_server.connection", _CACHED_HEADERS_MAX=128)


def prepare_control_node() -> None:
    _shorten_certificates()
    _replace("prism_control.state.logs", OPEN_MS=500 * int(os.environ[HOUR]))
    _replace("prism_control.state.requests", REQUEST_KEPT_MS=_REQUESTS_MS)
    _replace("prism_control.state.tables", TOMBSTONE_KEPT_MS=_REQUESTS_MS)
    _replace("prism_control.data.histories.steps", _STEP_SNAPSHOT_TTL_MS=60_000)
    _shrink_control_caches()


def prepare_agent() -> None:
    _shorten_certificates()
    _shrink_header_cache()
    _replace("prism_agent.storage.journal", _TRANSACTIONS_MAX=128)
    if "leak" in os.environ[PLANT]:
        _leak_with_each_call()
    if "loss" in os.environ[PLANT]:
        # Answers do not wait for the replica.
        _replace("prism_agent.data.logs.store._OpenLog", has_copies=lambda *_: True)
        _send_steps_late()


def _leak_with_each_call() -> None:
    from prism_agent.sandboxes.history.recorder import Recorder

    original = Recorder.exec_begins
    leaked = []

    def leak(*arguments: Any) -> None:
        leaked.append((os.open(os.devnull, os.O_RDONLY), os.urandom(64 * 1024)))
        original(*arguments)

    mock.patch.object(Recorder, "exec_begins", leak).start()


def _send_steps_late() -> None:
    """Alone this is no bug. It lets a short run meet the moment in which steps have one replica."""
    from prism_agent.data.logs.sending import Sender

    original = Sender._send  # noqa: SLF001

    async def send(sender: Sender, number: int) -> None:
        written_s = sender._own.replica.time_of(number)  # noqa: SLF001
        await asyncio.sleep(written_s + 10 - time.time())
        await original(sender, number)

    mock.patch.object(Sender, "_send", send).start()
