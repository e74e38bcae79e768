"""Attacks on a node and on other projects. Each attack must fail (docs/security-details.md).

A test runs a hostile program in a sandbox, or plays a hostile peer. If the tests run as root, most
attacks run twice: against a node with root, and against a node without root.
"""
