"""`prismctl ssh`: gives SSH clients access to sandboxes, without a server in the sandbox."""

import warnings

# cryptography prints this warning when asyncssh is imported, and users cannot fix it.
warnings.filterwarnings("ignore", "DSA is deprecated")
