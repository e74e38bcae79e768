"""The client library for asyncio. `prism_client/sync` wraps it for synchronous code."""
