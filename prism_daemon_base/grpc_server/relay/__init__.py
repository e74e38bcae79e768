"""Calls that one process takes and another one serves: of workers, and of followers (ADR 270)."""
