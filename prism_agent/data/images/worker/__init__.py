"""Evaluates what users send of images in a process that can only compute (ADR 104)."""
