"""What the tests of start commands share."""

import pytest

from prism_client import AsyncSandbox, PrismError

LEAVE = "sleep 600 & until grep -qa ^sleep /proc/$!/cmdline; do :; done"


async def fails_once(sandbox: AsyncSandbox, text: str) -> PrismError:
    with pytest.raises(PrismError, match=text) as failed:
        await sandbox.exec("touch ran")
    assert failed.value.reason == "SERVER_NOT_READY"
    await sandbox.exec("test ! -e ran", check=True)
    return failed.value
