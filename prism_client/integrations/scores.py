"""Copies the scores of a framework to the history of a sandbox."""

import logging
import math
import re
from collections.abc import Mapping
from typing import Final

from prism_client import AsyncHistories, PrismError
from prism_client.aio.connection import Connection

logger = logging.getLogger(__name__)

#: The limits of AnnotateHistory. One value beyond them would make it refuse all values.
_SCORES_MAX, _KEY_LENGTH_MAX, _TEXT_LENGTH_MAX = 64, 63, 500
_NOT_IN_KEYS: Final = re.compile(r"[^A-Za-z0-9_./@-]")


async def record_scores(
    sandbox_id: str, scores: Mapping[str, float | None], metadata: Mapping[str, object]
) -> bool:
    """Annotate a history, and return whether that worked. A failure is only logged.

    Values that are None or not finite are left out. If no score is called "reward", the first score
    also gets that name.
    """
    with_reward = {"reward": next(iter(scores.values()), None), **scores}
    numbers = [
        (_NOT_IN_KEYS.sub("_", key)[:_KEY_LENGTH_MAX], value)
        for key, value in with_reward.items()
        if key and value is not None and math.isfinite(value)
    ]
    texts = {key: str(it)[:_TEXT_LENGTH_MAX] for key, it in metadata.items() if it is not None}
    kept = dict(numbers[:_SCORES_MAX])
    if lost := len(numbers) - len(kept):
        text = "Prism: %d scores of %s are not saved: they are too many, or have similar names"
        logger.warning(text, lost, sandbox_id)
    try:
        await AsyncHistories(Connection.shared()).annotate(sandbox_id, scores=kept, metadata=texts)
    except PrismError as error:
        logger.warning("Prism: the scores of %s were not saved: %s", sandbox_id, error)
        return False
    return True
