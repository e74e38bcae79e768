"""The script of shell sessions, in the shells of this machine."""

import subprocess
import venv
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.api.execs import validate_start
from prism_agent.runtime.guest import User
from prism_agent.sandboxes.execs.context import ExecContext
from prism_agent.sandboxes.execs.session import in_session
from prism_contract.errors import InvalidArgumentError

ENVIRONMENT = {"PATH": "/usr/bin:/bin", "HOME": "/", "LANG": "C.UTF-8", "OLD": "old"}
ALL_SHELLS = pytest.mark.parametrize("shell", ["bash", "dash", "busybox sh"])


@dataclass
class Session:
    home: Path
    shell: str = "bash"
    env: dict[str, str] = field(default_factory=ENVIRONMENT.copy)
    secrets: list[pb.SecretUse] = field(default_factory=list)

    def start(self, text: str, **fields: Any) -> "subprocess.Popen[str]":
        start = pb.ExecStart(session="main", command=text, **fields)
        context = ExecContext(User(0, 0), "/", self.env, {})
        start = in_session(start, context, self.secrets, str(self.home))
        return subprocess.Popen(
            [*self.shell.split(), "-c", start.argv[-1]], env=self.env | dict(start.env),
            cwd=start.cwd or self.home, encoding="utf-8",
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def __call__(self, text: str, **fields: Any) -> str:
        """Return the output of a command, and then its exit status."""
        process = self.start(text, **fields)
        return f"{process.communicate()[0]}[{process.returncode}]"

    def saved(self) -> str:
        return (self.home / "0/main").read_text("utf-8")


#: Each line is one command.
PORTABLE = r"""
mkdir -p 'a b/c'; ln -sfn 'a b/c' link; cd link; A=1; export B="it's \"\$x\" é"; unset OLD
pwd; echo "$A $B ${OLD-gone}"; printenv A B OLD
echo $?; cd ..; cd -
cd -; umask 027; ulimit -Sn 99; readonly R=1; PATH=$PATH:/x; N=$(printf 'a\n\tb')
umask; ulimit -n; (R=2) 2>/dev/null || echo $R; printenv PATH; echo "$N"; unset A; IFS=:
echo ${A-gone} $PATH l*; set -fuaC
C=3; printenv C; echo l*; (: $A) 2>/dev/null || echo unbound
env | grep -c __; set +fuaC; PATH=/none
echo $PATH; PATH=/usr/bin:/bin; set -e
false && true; echo $?; set +e
"""
BASH = r"""
IFS=$' \t\n'; declare -A map; declare -i n=1; list=(a 'b c'); declare -n ref=n; export LATER
map[k l]=v; n+=2; list+=($'\xff'); LATER=1; set -- x 'y z'; alias hi='echo hi' unset=:
declare -p map n list; echo $ref $# $2; printenv LATER; hi; shopt extglob; shopt -s extglob
f() { case $1 in +(a)) echo "many $1";; esac; }; export -f f; set -o pipefail; unalias unset
f aa; bash -O extglob -c 'f a'; shopt -u extglob; false | true
f a; unset -f f; pushd /usr; pushd /etc; printf() { echo mine; }; cd() { echo no; }
type -t f; dirs; popd; printf; cd /
popd; unset -f cd printf; [[ ab =~ a(.) ]]; shopt -s nullglob
echo ${BASH_REMATCH[1]} none* $SHLVL; g() { echo $FUNCNAME; }; g; source venv/bin/activate
command -v python; printenv VIRTUAL_ENV; deactivate
echo $PATH ${VIRTUAL_ENV-none}; type -t deactivate
"""


@ALL_SHELLS
def test_a_session_answers_as_one_long_lived_shell(tmp_path: Path, shell: str) -> None:
    venv.create(tmp_path / "venv", symlinks=True)
    commands = [it for it in (PORTABLE + BASH * (shell == "bash")).splitlines() if it]
    script = 'status() { local s=$?; echo "[$s]@@"; return $s; }\n'
    script += "".join(f"{each}\nstatus\n" for each in commands)
    argv = ["bash", "-O", "expand_aliases"] if shell == "bash" else shell.split()
    expected = subprocess.run(
        argv, input=script, env=ENVIRONMENT, cwd=tmp_path, encoding="utf-8", capture_output=True
    ).stdout
    assert [*map(Session(tmp_path, shell), commands), ""] == expected.split("@@\n")


@ALL_SHELLS
def test_no_text_breaks_a_session(tmp_path: Path, shell: str) -> None:
    run = Session(tmp_path, shell)
    assert run("A=1; exit 3") == "[3]"
    for text, status in {
        "": 0, "echo 'open": 2, "}": 2, "cat <<END": 0, "--help": 127, "tr\0ue": 0, "cat": 0,
        "exec >&- 2>&- 9>&-": 0, "A=2; exec true": 0, "A=2; kill -9 $$": -9, "set -n": 0,
        "command() { :; }": 0, "alias eval=: set=: command=: '['=:": 0, f": {'🙂' * 40_000}": 0,
    }.items():  # fmt: skip
        assert run(text).endswith(f"[{status}]"), text
        assert run("echo $A") == "1\n[0]", text
    assert run("trap 'echo end' EXIT; A=2") == "end\n[0]"
    assert run("\\set -e; A=${A}3; false; A=4") == "[1]"
    assert "keeps its earlier state" in run("A=$(printf %1100000s)")
    assert run("echo $A") == "23\n[0]"


def test_errors_and_traces_show_only_the_command(tmp_path: Path) -> None:
    run = Session(tmp_path)
    assert run(":() { echo called; }") == "[0]"
    assert run("\nnope") == "bash: line 2: nope: command not found\n[127]"
    assert run("grep -c marker /proc/$$/cmdline; set -x") == "0\n[0]"
    assert run("exit 1") == "++ exit 1\n[1]"


@ALL_SHELLS
def test_only_the_changes_of_commands_are_saved(tmp_path: Path, shell: str) -> None:
    run = Session(tmp_path, shell)
    run("export A=1 B=1", cwd="/usr")
    assert run("echo $A $C $OLD", env={"A": "2", "B": "1", "C": "3", "OLD": "4"}) == "2 3 4\n[0]"
    run.env["OLD"], inode = "new", (tmp_path / "0/main").stat().st_ino
    assert run("echo $A $B ${C-none} $OLD $PWD") == "1 1 none new /usr\n[0]"
    assert (tmp_path / "0/main").stat().st_ino == inode
    assert "__prism" not in run.saved()


def test_a_command_that_ends_late_undoes_nothing(tmp_path: Path) -> None:
    run = Session(tmp_path)
    server = run.start("A=early; echo; cat")
    assert server.stdout is not None
    server.stdout.readline()
    run("A=late")
    server.communicate()
    assert run("echo $A") == "late\n[0]"


@ALL_SHELLS
def test_a_command_does_not_run_in_the_wrong_directory(tmp_path: Path, shell: str) -> None:
    run = Session(tmp_path, shell)
    assert run("mkdir gone; cd gone; rmdir ../gone") == "[0]"
    assert run("echo ran").endswith(f"did not run; the session is now in {tmp_path}\n[1]")
    assert run("pwd") == f"{tmp_path}\n[0]"


@ALL_SHELLS
@pytest.mark.parametrize("form", ["sk-{}-long", "a$b''{}\"\\`&*'", "é\n{}\t'x\n", "é{}ééé"])
def test_copies_of_secrets_are_not_saved(tmp_path: Path, shell: str, form: str) -> None:
    run, file = Session(tmp_path, shell), tmp_path / "secret"
    run.secrets = [pb.SecretUse(env="KEY"), pb.SecretUse(path=str(file))]
    copy = f'export A="Bearer $KEY" B="$KEY"; . {file}; alias a="$KEY"; unset KEY; '
    for word in ("FIRST", "LATER"):
        run.env["KEY"] = key = form.format(word)
        file.write_text(f"C='{word}-in-file'\n")
        assert run(copy + 'printf %s "$A $B $C"') == f"Bearer {key} {key} {word}-in-file[0]"
        assert word not in run.saved()
        copy = ""


@pytest.mark.parametrize(
    "fields",
    [
        {"session": "../0"},
        {"command": "true"},
        {"session": "a", "argv": ["true"]},
        {"session": "a", "command": "x" * (2**20 + 1)},
    ],
)
def test_invalid_requests_are_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgumentError):
        validate_start(pb.ExecStart(**fields))
