"""An exhaustive exploration of the gate's ledger, with callers, commands and a log as models."""
