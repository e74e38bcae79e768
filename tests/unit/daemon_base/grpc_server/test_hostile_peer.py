"""Both sides of an HTTP/2 connection survive peers that send anything."""

import subprocess
from pathlib import Path

from tests.fuzz.programs import sanitisers
from tests.rigs.programs import run_program

_SOURCE = Path(__file__).with_name("hostile_peer.c")
_FLAGS = ("-std=gnu11", "-g", "-O1", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
_ROUNDS = 200


@sanitisers
def test_hostile_peers_cause_no_memory_error(tmp_path: Path) -> None:
    program = tmp_path / "hostile-peer"
    command = ["cc", *_FLAGS, "-o", str(program)]
    subprocess.run([*command, str(_SOURCE), "-lnghttp2"], check=True)
    done = run_program(program, "1", str(_ROUNDS), timeout_s=100)
    assert done.stdout == "done\n"
    assert done.stderr == ""
