"""Of all copies of this program, one at a time writes a report every second.

Usage: python leader.py NAME
"""

import asyncio
import logging
import sys
import time

import stentor


async def lead(election: stentor.AsyncElection, name: str) -> None:
    async with election.campaign(name) as leadership:
        while not await leadership.wait_lost(timeout=1):
            # The server refuses this write if another copy leads by the time it arrives.
            await leadership.put("/reports/latest", f"{name} at {time.ctime()}")
            print("reported", flush=True)


async def main(name: str) -> None:
    async with stentor.AsyncClient.from_env() as client:
        while True:
            try:
                await lead(client.election("/leader/reports"), name)
            except (stentor.LockLost, stentor.Unavailable, stentor.UnknownOutcome) as error:
                logging.warning("campaigning again: %s", error)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: leader.py NAME")
    asyncio.run(main(sys.argv[1]))
