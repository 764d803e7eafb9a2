"""Copies. crates/testing/e2e/tests/agents takes them through outages and restores."""

import json

import pytest
import stentor
from harness import TIMEOUT, free_address, output_of, program, wait_until


def test_a_copy_has_decoded_values_and_reads_its_own_writes(client):
    client.put("/flags/b", "[1]")
    with client.copy(prefix="/flags/", decode=json.loads) as flags:
        assert flags.get("/flags/b") == [1]

        flags.wait(revision=client.put("/flags/a", "null"))
        assert list(flags.items()) == [(b"/flags/a", None), (b"/flags/b", [1])]

        # The write is outside of the range.
        flags.wait(revision=client.put("/other", ""), timeout=TIMEOUT)
        assert flags.status.is_ready(grace=0)

    assert flags.get("/flags/b") == [1]
    assert not flags.status.is_ready(grace=1000)


def test_changes_name_keys_that_were_put_or_deleted(client):
    client.put("/flags/old", "1")
    with client.copy(prefix="/flags/", decode=int) as flags:
        flags.wait()
        changes = flags.changes()
        client.put("/flags/old", "not a number")
        client.put("/flags/new", "2")
        assert changes.next(TIMEOUT) == {b"/flags/new"}

        client.txn(then=[stentor.txn.delete("/flags/old"), stentor.txn.put("/flags/new", "3")])
        assert changes.next(TIMEOUT) == {b"/flags/old", b"/flags/new"}
        assert flags.snapshot() == {b"/flags/new": 3}
        with pytest.raises(TimeoutError):
            changes.next(0)
    assert list(changes) == []


def test_a_copy_reads_like_a_mapping(store):
    store.put("/flags/a", "on")
    flags = store.copy(prefix="/flags/")
    assert (flags["/flags/a"], flags[b"/flags/a"], len(flags)) == (b"on", b"on", 1)
    assert "/flags/a" in flags and "/flags/b" not in flags
    assert dict(flags) == {b"/flags/a": b"on"} == flags

    with pytest.raises(KeyError):
        flags["/flags/b"]
    with pytest.raises(ValueError, match="with its prefix"):
        flags.get("a", "default")


def test_a_bad_value_leaves_the_last_good_one_even_if_nobody_has_read_that(store):
    store.put("/limit", "1")
    limits = store.copy("/limit", decode=int).wait()
    # This waits without reading, as a program does that is idle.
    arrival = limits._replica.reflector()
    for value in ["2", "two", "zwei"]:
        stentor._waiting.result(arrival.wait(store.put("/limit", value)))

    assert limits["/limit"] == 2
    assert "zwei" in str(limits.invalid[b"/limit"])

    store.delete("/limit")
    limits.wait(revision=store.put("/limit", "three"))
    assert "/limit" not in limits

    limits.wait(revision=store.put("/limit", "3"))
    assert (limits["/limit"], limits.invalid) == (3, {})


def test_an_interrupted_decoder_loses_no_change(store):
    interruptions = [KeyboardInterrupt()]

    def decode(value):
        if value == b"second" and interruptions:
            raise interruptions.pop()
        return value

    keys = store.copy(prefix="", decode=decode).wait()
    written = store.txn(then=[stentor.txn.put("a", "first"), stentor.txn.put("b", "second")])
    with pytest.raises(KeyboardInterrupt):
        keys.wait(revision=written.revision)
    assert dict(keys) == {b"a": b"first", b"b": b"second"}


def test_an_outage_keeps_the_values_and_ends_readiness_after_the_grace(server, store):
    store.put("/flags/a", "on")
    flags = store.copy(prefix="/flags/").wait()
    server.kill()

    wait_until(lambda: not flags.status.is_ready(grace=0))
    assert flags.status.is_ready(grace=1000)
    assert flags["/flags/a"] == b"on"


def test_a_copy_without_values_gives_no_defaults():
    flags = stentor.Client(free_address()).copy(prefix="/flags/")
    with pytest.raises(stentor.Unavailable):
        flags.get("/flags/a", "default")
    assert not flags.status.is_ready(grace=1000)


def test_a_copy_goes_on_after_a_fork(server, store):
    store.put("/flags/a", "1")
    store.put("/flags/gone", "1")
    code = """
        flags = client.copy(prefix="/flags/", decode=int).wait()
        changes = flags.changes()
        if os.fork() == 0:
            client.put("/flags/a", "2")
            client.delete("/flags/gone")
            print(dict(flags), sorted(next(changes)))
            client.put("/flags/a", "3")
            print(next(changes), flags["/flags/a"], flags.status.is_ready(0))
            os._exit(0)
        os.wait()
        print(flags.wait(revision=client.put("/other", ""))["/flags/a"])
    """
    assert output_of(server, code).splitlines() == [
        "{b'/flags/a': 2} [b'/flags/a', b'/flags/gone']",
        "{b'/flags/a'} 3 True",
        "3",
    ]


def test_a_child_in_an_outage_has_the_newest_values_of_a_parent_that_never_reads(server, store):
    store.put("/flag", "1")
    code = """
        flags = client.copy("/flag", decode=int).wait()
        stentor._waiting.result(flags._replica.reflector().wait(client.put("/flag", "2")))
        print("written")
        input()
        if os.fork() == 0:
            print(flags["/flag"], flags.status.is_ready(0), flags.status.is_ready(1000))
            os._exit(0)
        os.wait()
    """
    with program(server, code) as process:
        assert process.stdout.readline() == "written\n"
        server.kill()
        assert process.communicate("\n", TIMEOUT)[0] == "2 False True\n"
