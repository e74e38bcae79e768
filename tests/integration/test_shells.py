"""Which shell runs a text, and shell sessions, in real sandboxes."""

import pytest

from prism_client import AsyncPrism, ExecTimeoutError
from prism_client.shells import run_after
from tests import needs


async def test_bash_runs_a_text_if_it_is_asked_for(prism: AsyncPrism) -> None:
    script = "echo A=1 > /tmp/a; source /tmp/a; set -o pipefail; [[ $A ]] && cat; (exit 3) | true"
    async with prism.create() as sandbox:
        result = await sandbox.exec(script, bash=True, input="in")
        assert result.exit_code == 3
        assert result.stdout == "in"
        assert result.stderr == ""
        assert (await sandbox.execs())[-1].command == ("/bin/sh", "-c", script)
        assert (await sandbox.exec("echo $0 $#", bash=True)).stdout == "bash 0\n"
        assert (await sandbox.exec("echo $0 $#")).stdout == "/bin/sh 0\n"


async def test_bash_gets_the_variables_whose_names_dash_drops(prism: AsyncPrism) -> None:
    script = "echo $0 $#; printenv a.b my-var"
    async with prism.create(env={"a.b": "it's $1"}) as sandbox:
        for options in ({"bash": True}, {"session": "main"}):
            result = await sandbox.exec(script, env={"my-var": "2"}, **options)
            assert result.stdout == "bash 0\nit's $1\n2\n", options


async def test_a_program_after_a_script_gets_the_variables_whose_names_dash_drops(
    prism: AsyncPrism,
) -> None:
    env = {f"a.{number}": f"it's ${number}" for number in range(10)}
    async with prism.create(env=env) as sandbox:
        result = await sandbox.exec(run_after("exec >&2", "printenv", "a.0", "a.9"))
        assert result.stderr == "it's $0\nit's $9\n"
        result = await sandbox.exec(run_after("", "missing"))
        assert result.exit_code == 127
        assert result.stderr.endswith("exec: missing: not found\n")
        await sandbox.exec("ln -s /bin/echo /tmp/a=b", check=True)
        assert (await sandbox.exec(run_after("", "/tmp/a=b", "ran"))).stdout == "ran\n"


async def test_sh_takes_the_place_of_a_missing_bash(prism: AsyncPrism) -> None:
    async with prism.create("busybox:1") as sandbox:
        result = await sandbox.exec("echo $0 $#; exit 4", bash=True, env={"a.b": "1"})
        assert result.exit_code == 4
        assert result.stdout == "/bin/sh 0\n"
        assert result.stderr == ""
        await sandbox.exec("cd /etc; A=1", session="main")
        assert (await sandbox.exec("echo $PWD $A", session="main")).stdout == "/etc 1\n"


async def test_sessions_use_sh_after_bash_is_removed(prism: AsyncPrism) -> None:
    async with prism.create() as sandbox:
        assert (await sandbox.exec("echo $0", session="main")).stdout == "bash\n"
        await sandbox.exec("rm /bin/bash", user="root", check=True)
        assert (await sandbox.exec("echo $0", session="other")).stdout == "sh\n"


async def test_each_step_has_the_status_of_its_program(prism: AsyncPrism) -> None:
    async with prism.create(history="1h") as sandbox:
        for text in ("true", "false", "ls /none", "true"):
            await sandbox.exec(text, session="main")
        await sandbox.restore(3)
        assert (await sandbox.exec("cat /run/prism/sessions/*/main")).stdout.startswith("2\n")


async def test_a_session_is_in_forks_and_restores_but_in_no_diff(prism: AsyncPrism) -> None:
    text = "cd /etc; A=1; f() { echo $PWD $A; }; exit 3"
    async with prism.create(history="1h") as sandbox:
        await sandbox.exec(text, session="main")
        with pytest.raises(ExecTimeoutError):
            await sandbox.exec("A=2; sleep 600", session="main", timeout=0.2)
        async with (await sandbox.fork())[0] as fork:
            assert (await fork.exec("f # \0\ud800", session="main")).stdout == "/etc 1\n"
        await sandbox.exec("A=3", session="main")
        assert (await sandbox.diff()).added == []
        await sandbox.restore(1)
        assert (await sandbox.exec("f", session="main")).stdout == "/etc 1\n"
        assert (await sandbox.exec("f", session="other")).exit_code == 127
        assert (await sandbox.exec("#" * 2**20, session="main")).exit_code == 0
        step = (await sandbox.history(first=1))[0]
        assert step.command == text
        assert step.exit_code == 3
        assert step.changed_paths == []
        if needs.cgroups.is_met:
            assert step.usage is not None


async def test_a_session_knows_the_status_of_a_command_that_saved_nothing(
    prism: AsyncPrism,
) -> None:
    async with prism.create(history="1h") as sandbox:
        await sandbox.exec("cd /usr; exit 3", session="main")
        with pytest.raises(ExecTimeoutError):
            await sandbox.exec("sleep 600", session="main", timeout=0.2)
        assert (await sandbox.exec("echo $?", session="other")).stdout == "0\n"
        result = await sandbox.exec("echo $? $PWD", session="main", cwd="lib")
        assert result.stdout == "137 /usr/lib\n"
        for text, status in (("exec false", 1), ("kill $$", 143), ("trap : EXIT; exit 5", 5)):
            await sandbox.exec(text, session="main")
            assert (await sandbox.exec("echo $?", session="main")).stdout == f"{status}\n"
        await sandbox.restore(1)
        assert (await sandbox.exec("echo $?", session="main")).stdout == "3\n"
        await sandbox.restore(2)
        assert (await sandbox.exec("echo $?; exit 3", session="main")).stdout == "137\n"
        async with (await sandbox.fork())[0] as fork:
            assert (await fork.exec("echo $?", session="main")).stdout == "3\n"


async def test_the_status_of_a_killed_shell_is_written_as_its_user(prism: AsyncPrism) -> None:
    async with prism.create(history="1h") as sandbox:
        for user in ("root", "sandbox"):
            killed = await sandbox.exec("kill -9 $$", session="main", user=user)
            assert killed.step
            await sandbox.restore(killed.step)
            assert (await sandbox.exec("echo $?", session="main", user=user)).stdout == "137\n"
        link = "ln -s /etc/passwd /run/prism/sessions/$(id -u)/main:status && kill -9 $$"
        assert (await sandbox.exec(link, session="main", user="sandbox")).exit_code == 137
        assert "root" in (await sandbox.exec("cat /etc/passwd")).stdout


async def test_a_session_waits_for_its_jobs_but_a_fork_does_not(prism: AsyncPrism) -> None:
    async with prism.create() as sandbox:
        job = "(until [ -e go ]; do sleep 0.1; done; sleep 0.3; echo built >f) &"
        await sandbox.exec(f"cd /tmp; {job}", session="main")
        async with (await sandbox.fork())[0] as fork:
            await fork.exec("for i in $(seq 20); do sleep 600 & done")  # one gets the job's pid
            assert (await fork.exec("jobs", session="main")).stdout == ""
            assert (await fork.exec("wait; pwd", session="main")).stdout == "/tmp\n"
        result = await sandbox.exec("touch go; wait; cat f", session="main")
        assert result.stdout == "built\n"
        assert result.stderr == ""


async def test_a_grader_does_not_get_the_session_of_a_model(prism: AsyncPrism) -> None:
    async with prism.create() as sandbox:
        await sandbox.exec("A=task", session="main")
        await sandbox.snapshot("task")
        await sandbox.exec("A=model; ln -s /run/prism /tmp/link", session="main")
        for paths in (["/"], ["/run/prism/sessions", "/var/run/prism", "/tmp/link/sessions"]):
            async with prism.create_grader(await sandbox.submission("task", paths)) as grader:
                assert (await grader.exec("echo $A", session="main")).stdout == "task\n"
