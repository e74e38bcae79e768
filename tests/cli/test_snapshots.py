"""`prismctl sandbox fork`, and sandboxes from snapshots."""

from tests.cli.runners import Run
from tests.rigs.fakes.prism import FakePrism


def test_options_override_what_a_copy_gets_from_the_original(inline: Run, fake: FakePrism) -> None:
    inline("create", "a", "--snapshot", "ready", "--env", "B=2", "--memory", "2Gi")
    inline("create", "-f", "-", stdin=b"- {snapshot: ready, env: {B: 2}, memory: 2Gi}")
    assert len(fake.sandboxes) == 2
    for spec in (each.spec for each in fake.sandboxes.values()):
        assert spec.image == "snapshot://ready"
        assert dict(spec.env) == {"A": "1", "B": "2"}
        assert spec.limits.cpu_millicores == 500
        assert spec.limits.memory_bytes == 2 << 30
    wrong = inline("create", "--snapshot", "ready", "--image", "other", status=2)
    assert b"'--snapshot': cannot be combined with --image" in wrong.stderr


def test_run_starts_from_a_snapshot(inline: Run, fake: FakePrism) -> None:
    inline("run", "--snapshot", "ready", "--env", "B=2", "echo", "hi")
    (request,) = fake.requests("CreateSandbox")
    assert request.spec.image == "snapshot://ready"
    assert dict(request.spec.env) == {"A": "1", "B": "2"}
    assert request.spec.idle_timeout.seconds == 60
    wrong = inline("run", "--snapshot", "ready", "--image", "other", "true", status=125)
    assert b"'--snapshot': cannot be combined with --image" in wrong.stderr


def test_fork_is_one_call_and_prints_the_names(inline: Run, fake: FakePrism) -> None:
    result = inline("sandbox", "fork", "web", "--name", "try", "--count", "2", "--env", "B=2")
    assert result.stdout == b"try-1\ntry-2\n"
    assert result.stderr == b""
    (request,) = fake.requests("ForkSandbox")
    assert request.sandbox == "web"
    assert request.count == 2
    assert dict(request.spec.env) == {"B": "2"}
    assert {method for method, _ in fake.calls} <= {
        "ForkSandbox",
        "WatchSandboxes",
        "ListSandboxes",
    }


def test_fork_of_a_machine_warns_if_its_programs_are_lost(inline: Run, fake: FakePrism) -> None:
    fake.runtime = "vm"
    assert b"without the running programs" in inline("sandbox", "fork", "web").stderr
    assert inline("sandbox", "fork", "web", "--name", "files", "--without-memory").stderr == b""
