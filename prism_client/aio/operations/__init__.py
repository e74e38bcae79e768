"""Each operation on the cluster, once. The front ends only translate to these and present results.

An operation is a coroutine whose first argument is a `Connection`, or a `SandboxRef` if it works on
one sandbox. It builds the request, knows its timeout, and returns messages of the API.
"""
