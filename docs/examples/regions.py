"""Run eight attempts in three regions, and keep the best. If a region fails, another one is used.

Prints:
    the best of 8 attempts is number 6
"""

import asyncio
from itertools import cycle

from prism_client import AsyncPrism, RegionUnreachableError

#: Looks for a number near pi for five seconds, and prints by how much it has missed it.
SEARCH = """
import math, random, sys, time
random.seed(sys.argv[1])
time.sleep(5)
print(min(abs(math.pi - random.uniform(3, 4)) for _ in range(1000)))
"""


async def attempt(seed, region):
    # By default, a command waits ten minutes for its region to come back.
    prism = AsyncPrism(region=region, request_timeout=30)
    try:
        async with prism, prism.create(ttl="5m") as sandbox:
            return float((await sandbox.exec(["python3", "-c", SEARCH, str(seed)])).stdout), seed
    except RegionUnreachableError:
        return await attempt(seed, "any")


async def main():
    results = await asyncio.gather(*map(attempt, range(8), cycle(["east", "west", "asia"])))
    print(f"the best of {len(results)} attempts is number {min(results)[1]}")


asyncio.run(main())
