"""RegionService, and calls that other regions serve."""
