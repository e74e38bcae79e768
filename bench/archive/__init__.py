"""A cluster with millions of finished episodes, beside an empty one."""
