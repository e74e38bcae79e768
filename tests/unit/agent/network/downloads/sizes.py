"""The size of the store of the fixture `content`."""

STORE_BYTES = 1_000_000
