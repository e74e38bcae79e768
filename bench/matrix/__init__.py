"""Times each job through each interface, by turns with Docker and with the bare mechanism.

It needs root, and 15 to 30 minutes; `--scale 0.01 --minutes 0` only shows that it works. Each job
has a small input, a usual one and ten times that, and each result is checked. The target is half of
Docker's time, or else 2.5 times that of the bare mechanism, such as `tar | tar` for a copy. The
benchmark starts no Docker daemon: with `--docker-host`, it imports the same image there.
"""
