"""The HTTP gateway: it serves APIs of other systems, and ports of sandboxes.

The gateway is a client of the cluster, and stores nothing, so several can run behind a proxy. It is
not a part of `prismd`, where a burst of downloads would delay the log. It answers the API of E2B's
`envd` itself, because that daemon would have to be in each image, and take memory in each sandbox.
"""
