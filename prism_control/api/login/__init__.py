"""Logins with an identity provider (OpenID Connect), which end with a token.

The provider is in a file, and not in the replicated state. Otherwise a stolen operator's token
could add its own provider, and keep access forever.
"""
