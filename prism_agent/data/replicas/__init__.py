"""Gets images from other nodes, and reports to the leader which objects this node has."""
