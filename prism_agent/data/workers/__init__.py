"""Runs work on files, whose size a tenant chooses, in processes of its project.

A job begins in the agent, and starts again in a worker as soon as it is large. So a small step
costs no round trip. Later jobs for the same disk go straight to that worker, which keeps the disk's
list of files.

A worker has only caches. It asks the agent to mount, freeze and append, so the agent can clean up
if the worker dies. The agent checks the types of a worker's messages, and kills a worker that sends
anything else. It believes the sizes and the digests in them.
"""
