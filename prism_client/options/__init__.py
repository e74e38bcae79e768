"""The options of new sandboxes, for all front ends: their table, and the request for them."""
