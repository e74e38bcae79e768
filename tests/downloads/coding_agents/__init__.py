"""What the tests of docs/guides/coding-agents.md need: packages, scripted models, a terminal."""
