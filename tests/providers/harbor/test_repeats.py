"""Which commands of Harbor may run again after a lost node."""

from pathlib import Path

import pytest
from harbor.models.task.config import EnvironmentConfig, NetworkMode, NetworkPolicy
from harbor.models.trial.paths import TrialPaths

from prism_client.compose.reader import parse_project
from prism_client.integrations.harbor import PrismEnvironment
from prism_client.integrations.harbor.faults import Faults


@pytest.mark.parametrize(("secrets", "may_repeat"), [("[]", True), ("[KEY]", False)])
async def test_an_agent_that_reaches_its_model_with_a_secret_never_starts_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, secrets: str, may_repeat: bool
) -> None:
    monkeypatch.setattr(Faults, "allows_repeats", lambda *_: True)
    environment = PrismEnvironment(
        *(tmp_path, "task", "task__env", TrialPaths(trial_dir=tmp_path / "trial")),
        EnvironmentConfig(docker_image="host"),
        network_policy=NetworkPolicy(network_mode=NetworkMode.NO_NETWORK),
    )
    text = f"services: {{main: {{image: host, x-prism: {{secrets: {secrets}}}}}}}"
    (main,) = parse_project([text], tmp_path, {}).services
    environment._services = {"main": environment._complete(main)}  # noqa: SLF001
    with environment.scoped_exec_env({}):
        assert environment._may_repeat("main", "agent") == may_repeat  # noqa: SLF001
