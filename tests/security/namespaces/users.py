"""The users as whom the attacked agent runs."""

import pytest

both_users = pytest.mark.parametrize(
    "agent", ["own_user", "rootless"], indirect=True, scope="module"
)
