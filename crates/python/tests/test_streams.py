import asyncio
import gc
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import stentor
from harness import TIMEOUT, program, wait_until
from stentor import Delete, Gap, KeyValue, Put, Reset, Synced


def until_synced(updates):
    taken = [next(updates)]
    while not isinstance(taken[-1], Synced):
        taken.append(next(updates))
    return taken


def test_a_watch_yields_changes_with_their_previous_pairs(client):
    with client.watch("key", previous=True) as watch:
        revision = client.put("key", "1")
        client.delete("key")
        client.put("key2", "")

        fields = ("key", "1", revision, revision, 1)
        assert next(watch) == Put(*fields)
        assert next(watch) == Delete("key", revision + 1, KeyValue(*fields))
        with pytest.raises(TimeoutError):
            watch.next(timeout=0.01)
    assert list(watch) == []


def test_a_watch_survives_a_restart(client, each_server):
    watch = client.watch(prefix="")
    client.put("before", "")
    each_server.kill()
    each_server.start()
    client.put("after", "")

    assert [next(watch).key, next(watch).key] == [b"before", b"after"]


def test_a_watch_that_has_missed_changes_raises_compacted(client, each_server):
    revisions = [client.put("key", value) for value in "1234"]
    each_server.ctl("compaction", revisions[-1])

    with pytest.raises(stentor.Compacted) as compacted:
        next(client.watch("key", after=revisions[0]))
    assert compacted.value.compact_revision == revisions[-1]


def test_follow_resumes_at_positions_and_checkpoints(client):
    revision = client.put("/t/a", "")
    updates = client.follow(prefix="/t/")
    assert updates.status.out_of_sync is not None
    reset, put, synced = until_synced(updates)
    assert (type(reset), reset.cause, put.key, synced.revision) == (Reset, None, b"/t/a", revision)
    assert updates.status == stentor.FollowStatus(out_of_sync=None, ended=False)

    client.delete("/t/a")
    client.put("/t/b", "")
    updates = client.follow(prefix="/t/", resume=synced.position)
    assert next(updates) == Delete("/t/a", revision + 1)
    assert next(client.follow(prefix="/t/", resume=updates.checkpoint)).key == b"/t/b"

    other_range = client.follow(prefix="/other/", resume=synced.position)
    with pytest.raises(stentor.InvalidArgument):
        next(other_range)
    assert other_range.status.ended


def test_follow_makes_up_for_a_compaction(client, each_server):
    client.put("gone", "")
    position = until_synced(client.follow(prefix=""))[-1].position
    client.delete("gone")
    client.put("new", "1")
    each_server.ctl("compaction", client.put("new", "2"))

    first, *changes, _ = until_synced(client.follow(prefix="", resume=position))
    assert isinstance(first.cause, stentor.Compacted)
    # Stentor remembers the delete, while etcd needs a reset.
    assert (type(first), {(type(change), change.key) for change in changes}) in [
        (Gap, {(Delete, b"gone"), (Put, b"new")}),
        (Reset, {(Put, b"new")}),
    ]


def test_closing_the_client_ends_its_streams(client):
    watch = client.watch("key")
    client.close()
    with pytest.raises(stentor.Closed):
        next(watch)
    with pytest.raises(stentor.Closed):
        client.get("key")


def test_another_thread_can_close_a_stream(server, store):
    updates = store.follow("key")
    with ThreadPoolExecutor() as pool:
        taken = pool.submit(list, updates)
        wait_until(lambda: server.watchers() == 1 and updates.status.out_of_sync is None)
        updates.close()
        assert isinstance(taken.result(TIMEOUT)[-1], Synced)


@pytest.mark.parametrize(("method", "options"), [("watch", {"after": 1}), ("follow", {})])
def test_break_ends_the_watcher_at_the_server(server, store, method, options, without_gc):
    store.put("key", "")
    for _ in getattr(store, method)("key", **options):
        wait_until(lambda: server.watchers() == 1)
        break
    wait_until(lambda: server.watchers() == 0)

    async def main():
        async with stentor.AsyncClient(server.endpoint) as client:
            async for _ in getattr(client, method)("key", **options):
                wait_until(lambda: server.watchers() == 1)
                break
            wait_until(lambda: server.watchers() == 0)

    asyncio.run(main())


@pytest.fixture
def without_gc():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_slow_consumer_holds_bounded_memory(server, store):
    megabytes = 160
    consumer = f"""
        def peak_megabytes():
            return int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0]) // 1024

        streams = [client.watch("key"), client.follow("key")]
        next(streams[1])
        print(peak_megabytes())
        input()
        print(peak_megabytes())

        for stream in streams:
            puts = (item for item in stream if isinstance(item, stentor.Put))
            for version in range(1, {2 * megabytes} + 1):
                assert next(puts).version == version
    """
    with program(server, consumer) as process:
        before = int(process.stdout.readline())
        for _ in range(2 * megabytes):
            store.put("key", bytes(512 * 1024))
        after, errors = process.communicate("\n")

    assert process.returncode == 0, errors
    assert int(after) - before < megabytes / 2
