"""Runs work on files, whose size a tenant chooses, in processes of its project.

A job begins in the agent, and starts again in a worker as soon as it is large. So a small step
costs no round trip. Later jobs for the same disk go straight to that worker, which keeps the disk's
list of files.

A worker has only caches. It asks the agent to mount, freeze and append, so the agent can clean up
if the worker dies. The agent checks the types of a worker's messages, and kills a worker that sends
anything else. It believes the sizes and the digests in them.

Some large work stays in the agent, and counts for no project. Its threads load the index of a log
(up to 256 MiB), check that of a blob (128 MiB, about 6 s), and store the changed paths of a step
(16 MiB). Its event loop opens the node's own logs, which takes about a second for a full one. A
step is recorded even if its caller has gone. A cancelled snapshot or move stops at its next check.
"""
