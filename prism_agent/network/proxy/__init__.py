"""The HTTP proxy of sandboxes: it adds secrets to requests, and serves downloads.

The proxy is transparent, because many programs ignore HTTPS_PROXY, and tasks cannot be changed. It
is one process for each project, because one for each sandbox would take 25 MB. It serves the
requests of a connection one after the other, so a first `apt-get install` is slower than without
the cache.
"""
