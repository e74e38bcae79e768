"""Parses untrusted image data in a process that is confined by seccomp (docs/adr/0257).

A few kB of instructions can take any amount of memory or CPU time. So each task gets a process with
limits, which can use only its input, its answer and its errors. The agent trusts nothing of the
answer.
"""
