"""Both sides of an HTTP/2 connection survive peers that send anything."""

import shutil
import subprocess
from pathlib import Path

import pytest

_SOURCE = Path(__file__).with_name("hostile_peer.c")
_FLAGS = ("-std=gnu11", "-g", "-O1", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
_ROUNDS = 200


def test_hostile_peers_cause_no_memory_error(tmp_path: Path) -> None:
    compiler = shutil.which("gcc") or shutil.which("clang")
    if compiler is None:
        pytest.skip("needs a C compiler")
    probe = tmp_path / "probe.c"
    probe.write_text("int main(void) { return 0; }\n")
    program = tmp_path / "hostile-peer"
    command = [compiler, *_FLAGS, "-o", str(program)]
    if subprocess.run([*command, str(probe)], capture_output=True, check=False).returncode != 0:
        pytest.skip("the C compiler has no sanitisers")
    subprocess.run([*command, str(_SOURCE), "-lnghttp2"], check=True)
    done = subprocess.run(
        [str(program), "1", str(_ROUNDS)], capture_output=True, text=True, check=False, timeout=100
    )
    assert (done.stdout, done.stderr, done.returncode) == ("done\n", "", 0)
