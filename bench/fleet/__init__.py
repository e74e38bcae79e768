"""Real control nodes and the real SDK, with hundreds of simulated nodes."""
