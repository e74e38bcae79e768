"""What all work on calls needs: the state, forwarding to the leader, and calls to agents."""
