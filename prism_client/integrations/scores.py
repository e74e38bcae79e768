"""Copies the scores of a framework to the history of a sandbox."""

import hashlib
import logging
import math
import re
from collections.abc import Mapping
from typing import Final

from prism_client import AsyncHistories, PrismError
from prism_client.aio.connection import Connection

logger = logging.getLogger(__name__)

#: AnnotateHistory refuses the whole call if it has more scores, so the rest is dropped.
_SCORES_MAX: Final = 64
#: Longer keys are shortened, because AnnotateHistory would refuse them.
_KEY_LENGTH_MAX: Final = 63
#: Longer metadata values are shortened, because AnnotateHistory would refuse them.
_TEXT_LENGTH_MAX: Final = 500
#: The largest absolute value that AnnotateHistory accepts. Larger scores are dropped.
_SCORE_MAX: Final = 1e100
_NOT_IN_KEYS: Final = re.compile(r"[^-\w./@]")
#: Surrogates, which UTF-8 cannot encode.
_NOT_IN_TEXTS: Final = re.compile(r"[\ud800-\udfff]")


async def record_scores(
    sandbox_id: str, scores: Mapping[str, float | None], metadata: Mapping[str, object]
) -> bool:
    """Annotate a history, and return whether that worked. A failure is only logged.

    Values that are None or not finite are left out. If no score is called "reward", the first score
    also gets that name.
    """
    with_reward = {"reward": next(iter(scores.values()), None), **scores}
    numbers = [
        (_fit(key, _NOT_IN_KEYS, _KEY_LENGTH_MAX), value)
        for key, value in with_reward.items()
        # `math.isfinite` fails for an integer that is too large for a float.
        if key and value is not None and abs(value) < math.inf
    ]
    texts = {
        key: _fit(str(it), _NOT_IN_TEXTS, _TEXT_LENGTH_MAX)
        for key, it in metadata.items()
        if it is not None
    }
    kept = dict([it for it in numbers if abs(it[1]) <= _SCORE_MAX][:_SCORES_MAX])
    if lost := len(numbers) - len(kept):
        text = "Prism: %d scores of %s are not saved: they are too many, or too large"
        logger.warning(text, lost, sandbox_id)
    try:
        await AsyncHistories(Connection.shared()).annotate(sandbox_id, scores=kept, metadata=texts)
    except PrismError as error:
        logger.warning("Prism: the scores of %s were not saved: %s", sandbox_id, error)
        return False
    return True


def _fit(text: str, forbidden: re.Pattern[str], length_max: int) -> str:
    """Return a valid form of a text. A changed text ends with a hash, so that it stays unique."""
    if len(text) <= length_max and not forbidden.search(text):
        return text
    suffix = "-" + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:8]
    return forbidden.sub("_", text)[: length_max - len(suffix)] + suffix
