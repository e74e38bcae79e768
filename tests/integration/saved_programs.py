"""Runs in a machine: starts real programs, and checks their data for each line of its input.

Each program counts the checks in its memory, and has random data whose digest must stay the same.
The connections to them stay open all the time, unless $RECONNECTS is set. Their Unix sockets are in
$SOCKETS.
"""

import http.client
import itertools
import os
import subprocess
import sys
import time
from pathlib import Path

from jupyter_client.manager import start_new_kernel

NODE = """
const crypto = require('crypto'), data = crypto.randomBytes(1 << 20); let count = 0;
const server = require('http').createServer((_, answer) =>
  answer.end(`${++count} ${process.pid} ${crypto.createHash('md5').update(data).digest('hex')}`));
server.keepAliveTimeout = server.headersTimeout = server.requestTimeout = 0;
server.listen(8001, '127.0.0.1');
"""
COUNTER = """
import hashlib, itertools, os
data, counts = os.urandom(1 << 20), itertools.count(1)
def state():
    return f"{next(counts)} {os.getpid()} {hashlib.md5(data).hexdigest()}"
def app(_, begin):
    begin("200 OK", [])
    return [state().encode()]
"""
#: Each transaction of pgbench adds the same amount to all four tables.
BALANCED = """
update checks set n = n + 1 returning n, pg_backend_pid(), (select sum(abalance) from
pgbench_accounts) = all (values ((select sum(tbalance) from pgbench_tellers)), ((select
sum(bbalance) from pgbench_branches)), ((select sum(delta) from pgbench_history))),
(select count(*) from pgbench_history);
"""


def sh(script: str) -> str:
    return subprocess.run(
        ["sh", "-c", script], check=True, stdout=subprocess.PIPE, text=True
    ).stdout


def until(attempt):
    while True:
        try:
            if result := attempt():
                return result
        except (ConnectionRefusedError, subprocess.CalledProcessError):
            pass
        time.sleep(0.2)


def web(port: int):
    connection = http.client.HTTPConnection("127.0.0.1", port)
    until(lambda: connection.connect() or True)
    connection.auto_open = False  # a connection that has broken is an error

    def ask() -> str:
        if os.environ.get("RECONNECTS"):
            connection.close()
            connection.connect()
        connection.request("GET", "/")
        return connection.getresponse().read().decode()

    return ask


def postgres():
    sh("pg_conftool set unix_socket_directories $SOCKETS")
    sh("pg_ctlcluster $(pg_lsclusters -h | cut -d' ' -f1,2) start -- -t 900")
    # A small scale: `g` would insert 100,000 rows.
    sh("pgbench -q -i -I dtp 2>/dev/null")
    psql = subprocess.Popen(
        ["psql", "-qAt", "-F", " ", "-v", "ON_ERROR_STOP=1"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        bufsize=1,
    )

    def query(text: str) -> list[str]:
        print(text, file=psql.stdin)
        return psql.stdout.readline().split()

    query("""
        insert into pgbench_branches values (1, 0);
        insert into pgbench_tellers select generate_series(1, 10), 1, 0;
        insert into pgbench_accounts select generate_series(1, 100), 1, 0;
        create temporary table checks as select 0 as n; select 1;
    """)
    script = sh("pgbench --show-script tpcb-like 2>&1").replace("100000", "100")
    Path("/tmp/load.sql").write_text(script)
    load = subprocess.Popen(["pgbench", "-n", "-c2", "-R10", "-T999999", "-f/tmp/load.sql"])
    seen = 0

    def ask() -> str:
        nonlocal seen
        count_rows = "select count(*) from pgbench_history;"
        until(lambda: load.poll() is not None or int(query(count_rows)[0]) > seen)
        assert load.poll() is None, "pgbench has ended"
        count, pid, is_balanced, rows = query(BALANCED)
        assert is_balanced == "t"
        seen = int(rows)
        return f"{count} {pid}"

    return ask


def jupyter():
    _, client = start_new_kernel(startup_timeout=900)
    client.execute(COUNTER, reply=True)

    def ask() -> str:
        reply = client.execute("", user_expressions={"state": "state()"}, reply=True)
        return reply["content"]["user_expressions"]["state"]["data"]["text/plain"].strip("'")

    return ask


def tmux():
    sh("tmux new-session -d 'n=0; id=$RANDOM; while read x; do echo n $((n+=1)) $$ $id; done'")
    count = 0

    def ask() -> str:
        nonlocal count
        count += 1
        sh("tmux send-keys Enter")
        start = f"n {count} "
        return until(
            lambda: [
                it[2:] for it in sh("tmux capture-pane -p").split("\n") if it.startswith(start)
            ]
        )[0]

    return ask


def main() -> None:
    os.chdir("/tmp")
    os.environ["SHELL"] = "/bin/bash"
    os.environ["PGHOST"] = os.environ["TMUX_TMPDIR"] = os.environ["SOCKETS"]
    Path("counter.py").write_text(COUNTER)
    subprocess.Popen(["node", "-e", NODE])
    threads = ["--threads=2", "--timeout=0", "--keep-alive=999999"]
    subprocess.Popen(["gunicorn", "--bind=127.0.0.1:8002", *threads, "counter:app"])
    programs = {"tmux": tmux(), "node": web(8001), "gunicorn": web(8002), "jupyter": jupyter()}
    programs["postgres"] = postgres()  # last, because its load slows the other starts
    first = {}
    for number in itertools.count(1):
        for name, ask in programs.items():
            count, _, data = ask().partition(" ")
            assert int(count) == number, (name, count, data)
            assert data == first.setdefault(name, data), (name, count, data)
        print(f"checked {number}.", flush=True)
        sys.stdin.readline()


if __name__ == "__main__":
    main()
