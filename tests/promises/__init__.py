"""Promises of the documentation, each with a bug that breaks it and the test that finds it."""
