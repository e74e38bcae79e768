"""Parses untrusted image data in a process that is confined by seccomp (ADR 104)."""
