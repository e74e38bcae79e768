"""ProjectService, and the use of resources by projects."""
