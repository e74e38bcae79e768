"""Templates, sizes and lifecycles, through E2B's package."""

import uuid

import pytest
from e2b import Sandbox, SandboxException, Template, TemplateNotFoundException
from e2b_gateway import make_key


@pytest.fixture
def name() -> str:
    """A name for a template."""
    return f"test-{uuid.uuid4().hex}"


def output(sandbox: Sandbox, command: str) -> list[str]:
    return sandbox.commands.run(command).stdout.split()


def test_a_build_stays_when_a_later_one_takes_its_tag(debian: str, name: str) -> None:
    first, second = (
        Template.build(Template().from_image(debian).run_cmd(f"echo {word} > word"), name)
        for word in ("first", "second")
    )
    for template, word in ((f"{name}:{first.build_id}", "first"), (name, "second")):
        with Sandbox.create(template) as sandbox:
            assert output(sandbox, "cat word") == [word]
    assert [each.tag for each in Template.get_tags(name)] == ["default"]
    assert Template.get_info(name).default_build.build_id == second.build_id
    pages = Template.list_builds(name, limit=1)
    listed = [(each.build_id, each.tags) for _ in range(2) for each in pages.next_items()]
    assert listed == [(second.build_id, ["default"]), (first.build_id, [])]
    assert not pages.has_next
    with make_key("admin") as key:
        Template.delete(name, api_key=key)
    with pytest.raises(TemplateNotFoundException):
        Template.get_info(name)
    with pytest.raises(SandboxException, match=r"404: template .* does not exist"):
        Sandbox.create(f"{name}:{first.build_id}")


def test_the_user_and_the_directory_are_those_of_the_template(debian: str, name: str) -> None:
    Template.build(Template().from_image(debian).set_user("root"), name)
    with Sandbox.create(name) as sandbox:
        assert output(sandbox, "whoami; pwd") == ["root", "/root"]
    Template.build(Template().from_template(name).set_user("root").set_workdir("/app"), name)
    with Sandbox.create(name) as sandbox:
        snapshot = sandbox.create_snapshot(mode="filesystem").snapshot_id
        for each in (sandbox, Sandbox.create(snapshot), *sandbox.fork()):
            assert output(each, "whoami; pwd") == ["root", "/app"]
            each.kill()
    Sandbox.delete_snapshot(snapshot)
    Template.build(Template().from_template(name), f"{name}-child")
    with Sandbox.create(f"{name}-child") as sandbox:
        assert output(sandbox, "pwd") == ["/app"]


def test_a_step_without_cache_runs_again(debian: str, name: str) -> None:
    lines: list[str] = []
    # A slow step is kept for later builds.
    slow = "sleep 3; echo $((6 * 7))"
    for begin in (Template().from_image(debian), Template().from_image(debian).skip_cache()):
        template = begin.set_envs({"NAME": name}).run_cmd(slow)
        Template.build(template, name, on_build_logs=lambda entry: lines.append(entry.message))
    assert lines.count("42") == 2


def test_sizes_stay_within_those_of_the_template(debian: str, name: str) -> None:
    sizes = {"cpu_count": 1, "memory_mb": 128, "max_memory_mb": 384, "min_free_disk_mb": 11_000}
    Template.build(Template().from_image(debian), name, **sizes)
    with pytest.raises(SandboxException, match="memoryMB"):
        Sandbox.create(name, memory_mb=512)
    with Sandbox.create(name, memory_mb=256) as sandbox:
        assert sandbox.get_info().memory_mb == 256
        assert int(output(sandbox, "df -m --output=size /")[1]) > 10_300
        sandbox.pause()
        with pytest.raises(SandboxException, match="memoryMB"):
            sandbox.connect(on_resume={"action": "restore", "memory_mb": 512})
        sandbox.connect(on_resume={"action": "restore", "memory_mb": 384})
        assert sandbox.get_info().memory_mb == 384


def test_a_reboot_keeps_only_the_files() -> None:
    with Sandbox.create() as sandbox:
        sandbox.commands.run("touch kept; sleep 1000", background=True)
        sandbox.commands.run("until test -e kept; do sleep .1; done")
        sandbox.pause()
        sandbox.connect(on_resume="reboot")
        assert sandbox.commands.list() == []
        assert sandbox.files.exists("kept")


def test_a_client_chooses_how_long_a_paused_sandbox_is_kept() -> None:
    with Sandbox.create(lifecycle={"on_timeout": "pause", "paused_retention": 3600}) as sandbox:
        assert sandbox.get_info().lifecycle["paused_retention"] == 3600
        sandbox.set_paused_retention(7200)
        assert sandbox.get_info().lifecycle["paused_retention"] == 7200
        [fork] = sandbox.fork(timeout=5000)
        with fork:
            info = fork.get_info()
            assert 5000 <= (info.end_at - info.started_at).total_seconds() < 5100


def test_a_repeated_request_makes_nothing_twice() -> None:
    headers = {"Idempotency-Key": uuid.uuid4().hex}
    with Sandbox.create() as sandbox:
        [first], [second] = (sandbox.fork(headers=headers) for _ in range(2))
        first.kill()
        assert first.sandbox_id == second.sandbox_id
        headers = {"Idempotency-Key": uuid.uuid4().hex}
        [snapshot] = {sandbox.create_snapshot(headers=headers).snapshot_id for _ in range(2)}
        Sandbox.delete_snapshot(snapshot)
