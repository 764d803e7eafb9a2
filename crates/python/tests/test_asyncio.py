import asyncio
import itertools
import os

import pytest
import stentor
from harness import TIMEOUT, wait_until
from stentor import txn


async def cancel_task(stream, turns):
    task = asyncio.ensure_future(anext(stream))
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    return await task


async def cancel_by_wait_for(stream, turns):
    return await asyncio.wait_for(anext(stream), turns / 10_000)


async def cancel_by_timeout(stream, turns):
    async with asyncio.timeout(turns / 10_000):
        return await anext(stream)


WAYS_TO_CANCEL = [cancel_task, cancel_by_wait_for, cancel_by_timeout]


@pytest.mark.parametrize("method", ["watch", "follow"])
@pytest.mark.parametrize("next_or_cancel", WAYS_TO_CANCEL)
def test_cancelling_anext_loses_nothing(server, store, method, next_or_cancel):
    async def main():
        stream = getattr(stentor.AsyncClient(server.endpoint), method)("key")
        await (stream if method == "watch" else anext(stream))

        # Each cancellation causes a put, which the next attempts race with.
        written = []
        received = []
        for turns in itertools.cycle(range(5)):
            try:
                item = await next_or_cancel(stream, turns)
            except TimeoutError, asyncio.CancelledError:
                written.append(store.put("key", ""))
                continue

            if isinstance(item, stentor.Put):
                received.append(item.mod_revision)
            if len(received) == 200:
                break
        assert received == written[:200]

    asyncio.run(main())


def test_cancelling_after_an_event_has_arrived_keeps_it(server, store):
    async def main():
        watch = await stentor.AsyncClient(server.endpoint).watch("key")
        witness = store.watch("key")

        # The cancellation comes at each step between the wakeup and the return.
        for turns in range(6):
            task = asyncio.create_task(anext(watch))
            await asyncio.sleep(0)
            store.put("key", "")
            expected = next(witness)

            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            assert expected == (await watch.next(TIMEOUT) if task.cancelled() else task.result())

    asyncio.run(main())


@pytest.mark.parametrize("is_free", [False, True])
def test_a_cancelled_wait_for_a_lock_leaves_no_key(server, store, is_free):
    async def main():
        holder = store.lock("lock")
        holder.acquire()
        lock = stentor.AsyncClient(server.endpoint).lock("lock", ttl=10 * TIMEOUT)
        waiter = asyncio.create_task(lock.acquire())
        await asyncio.sleep(0)
        wait_until(lambda: store.count("lock/") == 2)

        if is_free:
            # The loop is blocked, so the waiter can't learn that it has the lock.
            holder.release()
        waiter.cancel()
        await asyncio.wait([waiter])
        wait_until(lambda: store.count("lock/") == (0 if is_free else 1))

    asyncio.run(main())


def test_a_backlog_lets_other_tasks_run(server, store):
    for batch in range(3):
        store.txn(then=[txn.put(f"{batch}/{number}", "") for number in range(100)])

    async def main():
        watch = await stentor.AsyncClient(server.endpoint).watch(prefix="")
        store.delete(prefix="")
        await anext(watch)

        other = asyncio.create_task(asyncio.sleep(0))
        for _ in range(299):
            await anext(watch)
        assert other.done()

    asyncio.run(main())


def test_tasks_and_loops_share_a_client_without_leaking_descriptors(server):
    client = stentor.AsyncClient(server.endpoint, timeout=TIMEOUT)

    async def main():
        revisions = await asyncio.gather(*(client.put("key", "") for _ in range(50)))
        assert len(set(revisions)) == 50

    asyncio.run(main())
    before = len(os.listdir("/dev/fd"))
    for _ in range(10):
        asyncio.run(main())
    assert len(os.listdir("/dev/fd")) < before + 10


def test_leases_and_registrations_work_with_async_with(server, store):
    async def main():
        client = stentor.AsyncClient(server.endpoint)
        async with client.lease(60) as lease, client.register("registered", ""):
            await client.put("leased", "", lease=lease)
            assert store.count("") == 2
        assert store.count("") == 0

    asyncio.run(main())


def test_a_follow_can_be_awaited_like_a_watch(server):
    async def main():
        async with stentor.AsyncClient(server.endpoint) as client:
            updates = await client.follow("key")
            assert isinstance(await anext(updates), stentor.Reset)

    asyncio.run(main())
