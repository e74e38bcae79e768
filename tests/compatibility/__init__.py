"""Tests that old data and old programs keep working: `make compatibility`."""
