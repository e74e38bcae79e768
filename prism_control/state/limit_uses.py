"""How near the replicated state is to its limits (docs/limits.md)."""

from collections import Counter
from collections.abc import Iterator

from prism_contract.limits import INVENTORY_OBJECTS_MAX
from prism_control.state.project_handlers import SANDBOXES_BYTES_MAX
from prism_control.state.secret_handlers import SECRETS_MAX
from prism_control.state.tables import Tables
from prism_control.state.tokens import PROJECT_TOKENS_MAX, TOKENS_MAX
from prism_control.state.volume_handlers import VOLUMES_MAX
from prism_daemon_base.limit_use import LimitUse, of_projects


def limit_uses(tables: Tables) -> Iterator[LimitUse]:
    """Yield one use for each limit. The work does not grow with sandboxes, objects or histories."""
    indexes = tables.project_indexes.items()
    row_bytes = {name: it.row_bytes for name, it in indexes}
    yield of_projects("sandbox_rows", row_bytes, SANDBOXES_BYTES_MAX)
    yield of_projects("volumes", {name: it.volume_count for name, it in indexes}, VOLUMES_MAX)
    yield tables.catalogue.limit_use()
    yield tables.histories.limit_use(tables.command_version)
    yield tables.usage.limit_use()
    objects = max((len(tables.catalogue.reported(it)) for it in tables.nodes), default=0)
    yield LimitUse("node_objects", objects, INVENTORY_OBJECTS_MAX)
    secrets = Counter(it.rpartition("/")[0] for it in tables.secrets if not it.startswith("/"))
    yield of_projects("secrets", secrets, 0, SECRETS_MAX)
    tokens = Counter(it.project for it in tables.tokens.rows.values())
    yield of_projects("tokens", tokens, TOKENS_MAX, PROJECT_TOKENS_MAX)
