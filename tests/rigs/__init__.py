"""What tests and benchmarks share: real daemons and clusters, their faults, and fakes."""
