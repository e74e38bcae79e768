"""Starts a data worker that has imported no other job, and lets it import the named modules."""

import importlib

from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.jobs import job
from prism_contract.limits import GIB


@job()
def import_modules(names: list[str]) -> None:
    check_allowance(GIB)
    for name in names:
        importlib.import_module(name)
