"""This node as a part of the cluster: its session with the leader, and moves to other nodes."""
