"""Network access of sandboxes: firewall rules, DNS, the HTTP proxy, and the cache of downloads."""
