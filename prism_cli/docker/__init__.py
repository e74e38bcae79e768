"""`prismctl docker`: Docker's Engine API on a local socket, with sandboxes as its containers.

Requests and responses follow version 1.44 of Docker's OpenAPI description.

Harnesses expect published ports and the files of bind mounts on their own machine, which a gateway
cannot give them. So this process owns its containers: each is a sandbox and one exec. None
outlives the process, and a second process does not see them.

A field that no code reads is refused, unless it is a hint that can change neither a result nor a
protection. Types that are generated from Docker's description would accept all fields. The HTTP
server is Prism's own, on h11, because `attach` needs a raw stream whose directions close one by
one.
"""
