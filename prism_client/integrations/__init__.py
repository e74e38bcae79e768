"""Integrations with frameworks for AI agents: one module for each framework.

Each module needs the SDK's extra of the same name (docs/sdk.md).
"""
