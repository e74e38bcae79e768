"""Reads and compares the files of snapshots and sandboxes, without running any of their code.

`git diff` in the sandbox would be a program that a model can replace. A sandbox is saved before it
is compared, so a diff is of one moment. An archive for a client has no whiteouts, because a sandbox
can give a file any name.
"""
