"""The names of the volumes of containers."""

import hashlib
import re

from prism_contract.limits import NAME_LENGTH_MAX


def volume_name(name: str) -> str:
    """Return the cluster's name for a volume that Docker calls `name`.

    Docker's names can also have capitals, _ and dots. Such a name gets a digest, so that `my_data`
    and `my-data` stay two volumes. Stored volumes have these names, so the rule must not change.
    """
    plain = re.sub("[^a-z0-9]", "-", name.lower())[:NAME_LENGTH_MAX].strip("-")
    digest = hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()[:8]
    return name if plain == name else f"{plain[: NAME_LENGTH_MAX - 9]}-{digest}"
