"""A real agent, and the calls that tests make directly to it."""
