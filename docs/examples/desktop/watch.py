"""Print a URL at which a person can watch and use a desktop."""

from e2b_desktop import Sandbox

with Sandbox.create(timeout=3600) as desktop:
    desktop.launch("debian-xterm")
    desktop.stream.start(require_auth=True)
    url = desktop.stream.get_url(auth_key=desktop.stream.get_auth_key())
    # The gateway of `prismctl up` has no TLS, and another port.
    print(url.replace("https:", "http:").replace(".localhost/", ".localhost:8080/"))
    input("Press Enter to delete the desktop.")
