"""Measures one library against a server on this machine, whose keys below /bench/ it overwrites.

Usage: python compare.py stentor|stentor-asyncio|etcd3|aetcd PORT

etcd3 and aetcd need different versions of protobuf, so give each a virtual environment, and
install stentor there too, for the writer. Start a new server for each run.
"""

import asyncio
import multiprocessing
import statistics
import sys
import time
from itertools import islice

import stentor
from stentor import txn

HOST = "127.0.0.1"
PREFIX = b"/bench/"
VALUE = bytes(100)
PUTS_PER_TXN = 100
GETS = 2_000
# With a single watch, the server's rate of writes would be the limit for every library.
LIVE_WATCHES = 50
LIVE_TXNS = 100
REPLAYED_TXNS = 1_000
# etcd replays 1,000 revisions in one message, which exceeds grpcio's default limit.
GRPC_OPTIONS = {"grpc.max_receive_message_length": -1}


class Stentor:
    def __init__(self, port):
        self.client = stentor.Client(f"{HOST}:{port}")

    async def get(self, key):
        return self.client.get(key).value

    async def watch(self, after):
        return self.client.watch(prefix=PREFIX, after=after)

    async def read_txn(self, events):
        for event in islice(events, PUTS_PER_TXN):
            assert event.key and event.value


class StentorAsyncio:
    def __init__(self, port):
        self.client = stentor.AsyncClient(f"{HOST}:{port}")

    async def get(self, key):
        return (await self.client.get(key)).value

    async def watch(self, after):
        return await self.client.watch(prefix=PREFIX, after=after)

    async def read_txn(self, events):
        for _ in range(PUTS_PER_TXN):
            event = await anext(events)
            assert event.key and event.value


class Etcd3:
    def __init__(self, port):
        import etcd3

        self.client = etcd3.client(HOST, port, grpc_options=GRPC_OPTIONS.items())

    async def get(self, key):
        return self.client.get(key)[0]

    async def watch(self, after):
        return self.client.watch_prefix(PREFIX, start_revision=after + 1)[0]

    read_txn = Stentor.read_txn


class Aetcd:
    def __init__(self, port):
        import aetcd

        self.client = aetcd.Client(HOST, port, options=GRPC_OPTIONS)

    get = StentorAsyncio.get

    async def watch(self, after):
        return aiter(await self.client.watch_prefix(PREFIX, start_revision=after + 1))

    async def read_txn(self, events):
        for _ in range(PUTS_PER_TXN):
            event = await anext(events)
            assert event.kv.key and event.kv.value


LIBRARIES = {"stentor": Stentor, "stentor-asyncio": StentorAsyncio, "etcd3": Etcd3, "aetcd": Aetcd}


def write(port, txns):
    """Returns the last revision."""
    puts = [txn.put(b"%s%d" % (PREFIX, number), VALUE) for number in range(PUTS_PER_TXN)]
    with stentor.Client(f"{HOST}:{port}") as client:
        return max(client.txn(then=puts).revision for _ in range(txns))


async def measure_gets(library):
    latencies = []
    for _ in range(GETS):
        start = time.perf_counter()
        assert await library.get(PREFIX + b"0") == VALUE
        latencies.append(time.perf_counter() - start)
    print(f"get: median {statistics.median(latencies) * 1e6:.0f} µs")


async def measure_events(name, library, watches, txns):
    start = time.perf_counter()
    start_cpu = time.process_time()
    for _ in range(txns):
        for events in watches:
            await library.read_txn(events)

    count = txns * len(watches) * PUTS_PER_TXN
    rate = count / (time.perf_counter() - start)
    cpu = (time.process_time() - start_cpu) / count
    print(f"{name}: {rate:.0f} events/s, {cpu * 1e6:.2f} µs of the client's CPU for each")


async def main(name, port):
    with multiprocessing.get_context("spawn").Pool(1) as writer:
        revision = writer.apply(write, (port, REPLAYED_TXNS))
        library = LIBRARIES[name](port)
        await measure_gets(library)

        watches = [await library.watch(revision - REPLAYED_TXNS)]
        await measure_events("replay", library, watches, REPLAYED_TXNS)

        watches += [await library.watch(revision) for _ in range(LIVE_WATCHES - 1)]
        writer.apply_async(write, (port, LIVE_TXNS))
        await measure_events("live", library, watches, LIVE_TXNS)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
