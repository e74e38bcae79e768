"""The script of shell sessions, in the shells of this machine."""

import re
import subprocess
import venv
from pathlib import Path
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.api.execs import validate_start
from prism_agent.runtime.guest import User
from prism_agent.sandboxes.execs.context import ExecContext
from prism_agent.sandboxes.execs.session import _find_programs, in_session
from prism_contract.errors import InvalidArgumentError
from tests.unit.agent.sandboxes.execs.shells import ENVIRONMENT, PATH, Session, run_in_one_shell

ALL_SHELLS = pytest.mark.parametrize("shell", ["bash", "dash", "busybox sh"])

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
    commands = [it for it in (PORTABLE + BASH if shell == "bash" else PORTABLE).splitlines() if it]
    expected = run_in_one_shell(tmp_path, commands, shell)
    assert [*map(Session(tmp_path, shell), commands)] == expected


#: Bash 5.2 prints the first command after `then` into the here-document.
MISPRINTED = "f(){ if cat >out <<E\ndata\nE\nthen %s; echo two; fi; echo end; }"
ONE = MISPRINTED % "echo one"
LOOP = MISPRINTED % "for i in 1; do echo one; done"
#: A job that ends some time after a later command has allowed that.
JOB = "mkfifo go; (read <go; sleep 0.3; echo built >f)"
#: Starts a job, and goes on when it has ended.
ENDED = "(exit 3) & until [ ! -e /proc/$! ]; do sleep 0.01; done"
#: The commands of a session, and then the answer to the last one.
CASES = {
    "here-document": (ONE, "true", "f; cat out", "one\ntwo\nend\ndata\n[0]"),
    "here-document before a loop": (
        f"{LOOP}; g() {{ echo g; }}; alias a=g; set -o pipefail",
        "f; a; false | true",
        "one\ntwo\nend\ng\n[1]",
    ),
    "function from a file": (f"echo '{ONE}' >lib", ". ./lib", "rm lib", "f", "one\ntwo\nend\n[0]"),
    "saving runs nothing": (f"{LOOP}; {{ echo once >>log; }}", "cat log", "once\n[0]"),
    "coproc": ("f() { coproc touch out; wait; }", "f; ls out", "out\n[0]"),
    "exit with locals": (
        "X=a; f(){ local X=b PATH=/none; exit 1; }; f",
        "echo $X $PATH",
        f"a {PATH}\n[0]",
    ),
    "set -e with nested locals": (
        "X=a; g(){ local X=c IFS=a; local -n R=G; R=g; false; }; f(){ local X Y=b; g; }\n"
        "set -e; T=t f argument",
        "echo $X $G ${Y-} ${T-} ${R-} $#",
        "a g 0\n[0]",
    ),
    "exit with nested locals": (
        "X=a; g(){ local X=c IFS=a; local -n R=G; R=g; exit; }; f(){ local X Y=b; g; }; T=t f 1",
        "echo $X $G ${Y-} ${T-} ${R-} $#",
        "a g 0\n[0]",
    ),
    "trap for ERR": ("trap 'echo failed' ERR; false", "failed\n[1]"),
    "trap for DEBUG": ("trap 'echo next' DEBUG; true", "next\n[0]"),
    "posix": ("a-b(){ :; }; set -o posix", "echo 1", "1\n[0]"),
    "set -e ends": ("set -e; false", "false; echo after", "after\n[0]"),
    "set -u ends": ("set -u", "echo $none", "echo $none after", "after\n[0]"),
    "set -e lasts": ("set -e; false && true", "false; echo after", "[1]"),
    "set -k": ("alias a='echo a'; set -k", "true", "a B=1", "a\n[0]"),
    "huge environment": ("export A=$(printf %200000s)", "echo ${#A}", "200000\n[0]"),
    "wait": (f"{JOB} &", "echo >go; wait; cat f", "built\n[0]"),
    "wait for a pipeline": (
        "set -eu; " + JOB.replace("; (", "; true | (") + " &",
        "(true & wait); echo >go; wait; cat f",
        "built\n[0]",
    ),
    "wait for a pid": (f"{JOB} &", "echo >go; wait $! 2>log; echo $? $(<f)", "127 built\n[0]"),
    "jobs": (
        "sleep 600 &",
        "sleep 601 &",
        "jobs | tr -s ' '; kill %1 $!; wait; jobs; echo '$!'",
        "[1]- Running sleep 600 &\n[2]+ Running sleep 601 &\n$!\n[0]",
    ),
    "new and earlier jobs": (
        "sleep 600 &",
        "(exit 3) & wait $!; echo $?; kill $(jobs -p); wait",
        "3\n[0]",
    ),
    "wait for a new job that has ended": (
        "sleep 600 &",
        "mkfifo idle; (exit 4) & read -t 0.2 <>idle; wait %2; echo $?; "
        f"{ENDED}; wait %%; echo $?; kill %%",
        "4\n3\n[0]",
    ),
    "%% is not an earlier job": (
        "sleep 600 &",
        f"{ENDED}; kill %% 2>log; disown 2>log",
        "jobs | tr -s ' '; kill %1",
        "[1]+ Running sleep 600 &\n[0]",
    ),
    "a job keeps its number": (
        "sleep 600 &",
        "mkfifo go; read <go & P=$!; sleep 601 & echo >go; builtin wait $P",
        "kill %1 %3",
        "[0]",
    ),
    "quoted $!": (
        "true & P=$!",
        "echo '$!' \\$! \"it's \\$!\" # it's\n[ \"$!\" = $P ] && cat <<'E'\n$!\nE",
        "$! $! it's $!\n$!\n[0]",
    ),
    "jobs in a pipeline": (
        "sleep 600 &",
        "sleep 600 & sleep 600 & echo $(jobs -r | wc -l); exec 2>log; kill -9 $(jobs -p)",
        "3\n[0]",
    ),
    "open substitution": ("A=1\necho $(", 'B=2\necho "$(a $(', "echo $? $A $B", "2 1 2\n[0]"),
    "failure in posix mode": ("set -o posix; A=1; false", "echo $? $A", "1 1\n[0]"),
    "read-only IFS": ("readonly IFS=:; A=1; exit", "echo $A", "1\n[0]"),
    "disown with an option": (
        "sleep 600 & A=$!; sleep 601 &",
        "disown -r $A; jobs | tr -s ' '; disown -- $!; jobs; kill $A $!",
        "[2]+ Running sleep 601 &\n[0]",
    ),
    "a missing job does not hide the others": (
        "sleep 600 &",
        "kill %7 %?600 2>log; wait %7 %1 2>log; (sleep 0.02; echo built >f) & "
        "wait %7 $! 2>log; echo $? $(<f); jobs",
        "0 built\n[0]",
    ),
    "aliases do not change the code for the first job": (
        "alias a='echo a' for=: case=: if=: continue=exit; sleep 600 &",
        "jobs | tr -s ' '; kill %1; a",
        "[1]+ Running sleep 600 &\na\n[0]",
    ),
    "a function is no program": (
        "f() { A=1; unset -f f; }",
        "true | true; f a",
        "echo $A",
        "1\n[0]",
    ),
    "an alias is no program": ("alias a='A=1; unalias a'", "a", "echo $A", "1\n[0]"),
    "a trace changes a variable": (
        "PS4='$((N++))'; set -x",
        "true",
        "{ set +x; } 2>&-; echo $((N > 0))",
        "1\n[0]",
    ),
    "status of a program": ("true", "false", "echo $?", "1\n[0]"),
    "a short status after a long one": ("sh -c 'exit 42'", "false", "echo $?", "1\n[0]"),
    "a long status after a short one": ("false", "sh -c 'exit 42'", "echo $?", "42\n[0]"),
    "a program removes the file": ("A=1", "rm 0/main; false", "echo $? $A", "1 1\n[0]"),
    "a reference can assign": ("declare -n R='a[i++]'", "echo $R", "echo $i", "1\n[0]"),
    "a program renames the directory": (
        "mkdir a; cd a",
        "mv ../a ../b",
        "echo ${PWD##*/}",
        "b\n[0]",
    ),
    "cd changes only OLDPWD": ("cd /usr", "cd /etc && cd /usr", "cd -", "/etc\n[0]"),
    "options and aliases last after a failed program": (
        "alias a='echo a' if=: case=: local=:; set -au; shopt -s nocasematch",
        "false",
        "a $? $(env | grep -c __prism_); shopt -p nocasematch",
        "a 1 0\nshopt -s nocasematch\n[0]",
    ),
    "the lowest FUNCNEST": ("A=1; FUNCNEST=1", "B=2", "echo $A $B $FUNCNEST", "1 2 1\n[0]"),
    "dotglob stays off": ("GLOBIGNORE=x; shopt -u dotglob", "shopt -q dotglob", "[1]"),
    "aliases stay off": ("shopt -u expand_aliases", "false", "shopt -q expand_aliases", "[1]"),
    "an option that posix mode leaves behind": (
        "set -o posix; set +o posix",
        "shopt -q inherit_errexit",
        "[0]",
    ),
    "set -e ends a program": ("set -e; false && true", "false", "false; echo on", "on\n[0]"),
    "disown": ("sleep 600 &", "disown", "wait; type -t wait; kill $!", "builtin\n[0]"),
}


@pytest.mark.parametrize("case", CASES)
def test_a_session_gives_the_right_answer(tmp_path: Path, case: str) -> None:
    *commands, expected = CASES[case]
    answers = [*map(Session(tmp_path), commands)]
    assert answers[-1] == expected
    assert "prism" not in "".join(answers)


@pytest.mark.parametrize(
    ("shell", "text", "piece"),
    [
        ("bash", "B=$(printf %1100000s)", "variable B"),
        ("dash", "B=$(printf %1100000s)", "variable B"),
        ("bash", "f() { local -r B=1; exit; }; f", "variable B"),
        ("bash", "declare() { :; }", "function declare"),
        ("bash", 'eval "f() { : $(printf %01100000d); }"', "function f"),
        ("bash", 'name=f; eval "$name() { coproc cat; }"', "function f"),
    ],
)
def test_a_piece_that_cannot_be_saved_costs_only_itself(
    tmp_path: Path, shell: str, text: str, piece: str
) -> None:
    run = Session(tmp_path, shell)
    answer = run(f"A=1; cd /usr; z() {{ :; }}; {text}")
    assert re.fullmatch(rf"prism: the session does not keep the {piece}: .*\n\[0]", answer)
    assert run('echo $A ${#B} $PWD; [ -z "$BASH" ] || z') == "1 0 /usr\n[0]"


def test_saving_does_not_depend_on_the_ifs_of_a_session(tmp_path: Path) -> None:
    run = Session(tmp_path)
    run("IFS=:")
    assert "does not keep the function declare" in run("A=1; declare() { :; }")
    assert run("echo $A") == "1\n[0]"


@pytest.mark.parametrize("shell", ["dash", "busybox sh"])
def test_sh_says_what_it_cannot_do(tmp_path: Path, shell: str) -> None:
    run = Session(tmp_path, shell)
    run("X=a; sleep 600 &")
    assert "cannot wait" in run("wait; kill $!")
    assert "keeps its earlier state" in run("f() { local X=b; exit; }; f")
    run("set -e; false")
    assert run("false; echo $X") == "a\n[0]"


def test_another_process_with_the_pid_of_a_job_is_no_job(tmp_path: Path) -> None:
    run = Session(tmp_path)
    pid = run("sleep 600 & echo $!").split()[0]
    (tmp_path / "0/main").write_text(re.sub(rf"\b{pid}\b", "1", run.saved()), "utf-8")
    assert run(f"kill {pid}; jobs; echo $!") == "\n[0]"


@pytest.mark.parametrize(("code", "message"), [("fi", "is damaged"), ("exit 1", "cannot load")])
def test_a_damaged_file_is_reported(tmp_path: Path, code: str, message: str) -> None:
    run = Session(tmp_path)
    run("true")
    (tmp_path / "0/main").write_text(f"0\n{code}\n")
    assert message in run("true")


@ALL_SHELLS
def test_cwd_acts_as_cd(tmp_path: Path, shell: str) -> None:
    run = Session(tmp_path, shell)
    run("cd /usr; CDPATH=/")
    assert run("echo $PWD $OLDPWD", cwd="lib") == "/usr/lib /usr\n[0]"
    assert run("echo ran", cwd="-").endswith("did not run; the session is now in /usr/lib\n[1]")
    run(f"mkdir {tmp_path}/gone; cd {tmp_path}/gone; rmdir ../gone")
    assert run("pwd", cwd="/etc") == "/etc\n[0]"


@ALL_SHELLS
def test_no_text_breaks_a_session(tmp_path: Path, shell: str) -> None:
    run = Session(tmp_path, shell)
    assert run("A=1; exit 3") == "[3]"
    for text, status in {
        "": 0,
        "echo 'open": 2,
        "}": 2,
        "cat <<END": 0,
        "--help": 127,
        "tr\0ue": 0,
        "cat": 0,
        "exec >&- 2>&- 9>&-": 0,
        "A=2; exec true": 0,
        "A=2; kill -9 $$": -9,
        "set -n": 0,
        "command() { :; }": 0,
        "alias eval=: set=: command=: '['=:": 0,
        f": {'🙂' * 40_000}": 0,
    }.items():
        assert run(text).endswith(f"[{status}]"), text
        assert run("echo $A") == "1\n[0]", text
    assert run("trap 'echo end' EXIT; A=2") == "end\n[0]"
    assert run("\\set -e; A=${A}3; false; A=4") == "[1]"
    assert run("echo $A") == "23\n[0]"


def test_errors_and_traces_show_only_the_command(tmp_path: Path) -> None:
    run = Session(tmp_path)
    assert "called" not in run(":() { echo called; }")
    assert run("\nnope") == "bash: line 2: nope: command not found\n[127]"
    assert run("grep -c marker /proc/$$/cmdline; set -x") == "0\n[0]"
    assert run("exit 1") == "++ exit 1\n[1]"


@ALL_SHELLS
def test_only_the_changes_of_commands_are_saved(tmp_path: Path, shell: str) -> None:
    run = Session(tmp_path, shell)
    run("export A=1 B=1", cwd="/usr")
    assert run("echo $A $C $OLD", env={"A": "2", "B": "1", "C": "3", "OLD": "4"}) == "2 3 4\n[0]"
    run.env["OLD"] = "new"
    inode = (tmp_path / "0/main").stat().st_ino
    assert run("echo $A $B ${C-none} $OLD $PWD") == "1 1 none new /usr\n[0]"
    assert (tmp_path / "0/main").stat().st_ino == inode
    assert {*re.findall(r"__prism_(\w+)", run.saved())} == {"options", "is_loaded"}


def test_programs_get_variables_that_dash_drops_and_any_number_of_them(tmp_path: Path) -> None:
    # Together, these names are longer than one variable can be.
    many = {f"V{number}".ljust(1000, "_"): "1" for number in range(200)}
    command = "printenv a.b log-level; env | grep -c '^V[0-9]'"
    start = pb.ExecStart(session="main", command=command, env={"log-level": "it's 2"})
    context = ExecContext(User(0, 0), "/", {**ENVIRONMENT, **many, "a.b": "1"}, {})
    start = in_session(start, context, [], None, str(tmp_path))
    env = {**context.environment, **start.env}
    assert subprocess.check_output(start.argv[:], env=env, text=True) == "1\nit's 2\n200\n"


@pytest.mark.parametrize(
    ("text", "is_saved"),
    [
        ("true", False),
        ("echo 'a $b; cd' \"c\" 2>&1 | /bin/cat >out && ls -l *\n", False),
        ("cd . && true", False),
        ('# list\nA=1 B="$HOME" ls "${HOME}" $PWD/[a]* &>out\n\n', False),
        ('grep -c "a$\\|\\"b" /dev/null || find . ! -name a \\\n -exec echo $? {} \\;', False),
        ("cat <<'E' >out\nA=$((B = 1)) '\nE\ncat >out <<E\nA=1\nE", False),
        ("false", False),
        ("no-such-program", True),
        ("true; cd ..", True),
        ("cat <<'E'\nE\nA=1\ncat <<'E'\nE", True),
        ("cat <<E\n$((A = 1))\nE", True),
        ("cat <<E\nE\\\n\nA=1\nE", True),
        ("A=1 0<<E\nE", True),
        ("A=1 >out", True),
        ("POSIXLY_CORRECT=1 true", True),
        ("echo \\>&1", True),
        ("echo $[A=1]", True),
        ('echo "\\\\"; A=1; echo "\\\\"', True),
        ("echo ${A:=1}", True),
        ('echo "$((A = 1))"', True),
        ("echo {A}>out", True),
        ("true # '\nA=1 # '", True),
        ("true \\'; A=1 #'", True),
        ("true &", True),
        ("A=1", True),
    ],
)
def test_a_plain_command_saves_nothing(tmp_path: Path, text: str, is_saved: bool) -> None:
    run = Session(tmp_path)
    run("cd .")
    (tmp_path / "0/main").write_text(run.saved() + "# marker\n")
    run(text)
    assert ("marker" not in run.saved()) == is_saved


def test_set_v_prints_only_the_text_of_a_plain_command(tmp_path: Path) -> None:
    run = Session(tmp_path)
    run("set -v")
    assert run("true") == "true\n[0]"


def test_no_builtin_that_can_change_the_shell_counts_as_a_program(tmp_path: Path) -> None:
    words = Session(tmp_path)("compgen -bk").split()
    assert {*filter(_find_programs, words)} == {"cd", "echo", "false", "pwd", "true"}


@pytest.mark.parametrize("before", [":", "enable -n compgen", "readonly IFS=E"])
def test_a_variable_that_no_program_can_get_is_saved(tmp_path: Path, before: str) -> None:
    run = Session(tmp_path)
    assert run(f"export HUGE=$(printf %200000s); {before}") == "[0]"
    assert run("echo ${#HUGE}") == "200000\n[0]"


def test_a_command_that_ends_late_undoes_nothing(tmp_path: Path) -> None:
    run = Session(tmp_path)
    server = run.start("A=early; echo; cat")
    assert server.stdout is not None
    server.stdout.readline()
    run("A=late")
    assert "does not keep the changes of this command" in server.communicate()[0]
    assert run("echo $A") == "late\n[0]"


def test_a_program_that_ends_late_leaves_a_newer_file_alone(tmp_path: Path) -> None:
    run = Session(tmp_path)
    run("true")
    server = run.start("echo; cat; false")
    assert server.stdout is not None
    server.stdout.readline()
    run("A=late; exit 42")
    server.communicate()
    assert run("echo $? $A") == "42 late\n[0]"


@ALL_SHELLS
def test_a_command_does_not_run_in_the_wrong_directory(tmp_path: Path, shell: str) -> None:
    run = Session(tmp_path, shell)
    assert run("mkdir gone; cd gone; rmdir ../gone") == "[0]"
    assert run("echo ran").endswith(f"did not run; the session is now in {tmp_path}\n[1]")
    assert run("pwd") == f"{tmp_path}\n[0]"


@ALL_SHELLS
@pytest.mark.parametrize("form", ["sk-{}-long", "a$b''{}\"\\`&*'", "é\n{}\t'x\n", "é{}ééé"])
def test_copies_of_secrets_are_not_saved(tmp_path: Path, shell: str, form: str) -> None:
    run = Session(tmp_path, shell)
    file = tmp_path / "secret"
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
