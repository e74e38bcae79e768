"""Writers and readers of logs for tests."""

from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.replica import LocalReplica
from prism_agent.data.logs.segment import Entry

KEY = Ed25519PrivateKey.generate()


def writer(path: Path, log_id: str = "log", key: Ed25519PrivateKey = KEY) -> LogWriter:
    return LogWriter(log_id, key, LocalReplica(path))


def reader(replica: LocalReplica) -> LogReader:
    log = LogReader("log", KEY.public_key().public_bytes_raw(), replica)
    log.refresh()
    return log


def append(log: LogWriter, record: bytes, stream: str = "s") -> None:
    log.append_step(stream, Entry(len(log.entries(stream)), 0, 0, 0, 0), record)


def records(log: LogReader, stream: str = "s") -> list[bytes]:
    return [*log.records(log.entries(stream))]
