"""Execs: commands that run in a sandbox, their input, output and exit status."""
