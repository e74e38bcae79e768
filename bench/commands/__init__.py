"""Benchmarks of short commands on one real node."""
