"""Finds Chromium."""

import os
import shutil

from tests import needs

CHROMIUM = os.environ.get("CHROMIUM") or next(
    filter(None, map(shutil.which, ("chromium-headless-shell", "chromium", "google-chrome"))), None
)
#: Ubuntu has it only as a snap.
chromium = needs.Need("Chromium", lambda: CHROMIUM, "CHROMIUM=/path/to/chrome make test")
