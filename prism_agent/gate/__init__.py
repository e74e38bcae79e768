"""Decides what the recovery of a sandbox may hide from its callers (docs/adr/0251). Pure.

`prism_agent/sandboxes/history/gate.py` does the I/O for these decisions.

Terms:
    idempotency key: A hash of a request with its request id. A call with a key takes effect once.
    epoch: The number of recoveries of a sandbox.
    output commit: Data leaves the node only after a recovery would find all that it depends on.
    in doubt: A call that was running when its node was lost.
    loss: Something that a recovery could not bring back. A report tells callers of it.
"""
