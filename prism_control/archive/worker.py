"""The process that has the index of a control node. It ends with its standard input."""

import contextlib
import shutil
import sys
import threading
from pathlib import Path
from typing import Final

import duckdb
import msgspec

from prism_contract.errors import PrismError
from prism_control.archive import protocol
from prism_control.archive.database import Database
from prism_control.archive.protocol import SIZE, Query, Reply, Update
from prism_control.archive.queries import Search

_DAMAGE: Final = (
    FileNotFoundError,
    duckdb.IOException,
    duckdb.SerializationException,
    duckdb.FatalException,
)
#: A query that is overdue is interrupted at this interval until it ends.
_INTERRUPT_INTERVAL_S: Final = 0.05


def answer(database: Database, request: Update | Query) -> Reply:
    """Serve one request."""
    try:
        if isinstance(request, Update):
            database.update(request.added, request.dropped)
            return Reply(parts=[it.id for it in database.parts.values()])
        return _search(database, request)
    except PrismError as error:
        return Reply(error=error.message, field=error.field or "")
    except (duckdb.InterruptException, duckdb.OutOfMemoryException):
        if isinstance(request, Update):
            return Reply(error="the index of histories has too little memory for an update")
        return Reply(error="the query needs too much time or memory: select fewer histories")


def _search(database: Database, query: Query) -> Reply:
    def interrupt() -> None:
        # DuckDB forgets an interrupt that comes between two statements.
        while not timer.finished.wait(_INTERRUPT_INTERVAL_S):
            database.connection.interrupt()

    search = Search(database, query)
    timer = threading.Timer(protocol.QUERY_TIMEOUT_S, interrupt)
    timer.start()
    try:
        reply: Reply = getattr(search, query.method)()
    finally:
        timer.cancel()
        timer.join()
    reply.parts = search.view.missing
    return reply


def _serve(directory: Path) -> None:
    database = Database(directory)
    decoder = msgspec.msgpack.Decoder(Update | Query)
    with database.connection, contextlib.suppress(BrokenPipeError, msgspec.DecodeError):
        while len(size := sys.stdin.buffer.read(SIZE.size)) == SIZE.size:
            request = decoder.decode(sys.stdin.buffer.read(*SIZE.unpack(size)))
            sys.stdout.buffer.write(protocol.encode(answer(database, request)))
            sys.stdout.buffer.flush()


def run(directory: Path) -> None:
    """Serve the index in a directory. Remove a damaged index, so that it is built again."""
    try:
        _serve(directory)
    except _DAMAGE as error:
        shutil.rmtree(directory, ignore_errors=True)
        sys.exit(f"the index of histories is damaged, and is built again: {error}")
