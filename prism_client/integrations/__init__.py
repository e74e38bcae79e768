"""Integrations with frameworks for AI agents: one module for each framework.

Each module needs the extra of the same name: `pip install 'prism-sandboxes-client[NAME]'`.
"""
