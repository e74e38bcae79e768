"""Devices of the machine, such as GPUs, that sandboxes get for themselves."""
