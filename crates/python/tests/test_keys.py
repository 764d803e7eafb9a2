import pytest
import stentor
from stentor import KeyValue, txn


def keys(pairs):
    return [pair.key for pair in pairs]


def test_a_list_of_endpoints_may_have_spaces_and_a_final_comma(server):
    with stentor.Client(f" {server.endpoint},\r\n") as client:
        assert client.get("missing") is None


def test_text_and_bytes_come_back_as_bytes(client):
    first = client.put("größe", "1")
    second = client.put("größe".encode(), bytearray(b"\xff\0"))

    assert client.get("größe") == KeyValue("größe", b"\xff\0", second, first, version=2)
    assert client.get("größe", revision=first, serializable=True).value == b"1"
    assert client.get("other") is None
    with pytest.raises(stentor.FutureRevision):
        client.get("größe", revision=second + 100)


def test_ranges_select_keys(client):
    client.txn(then=[txn.put(key, "value") for key in ["a", "b", "b/1", "b/2", "c"]])

    assert keys(client.list("b/")) == [b"b/1", b"b/2"]
    assert keys(client.list(start="b", end="b/2")) == [b"b", b"b/1"]
    assert client.list("a", keys_only=True)[0].value == b""
    assert client.count(start="b/2") == 2

    with pytest.raises(ValueError):
        client.delete("")
    assert client.delete("b") == 1
    assert client.delete(prefix="b") == 2
    assert keys(client.list("")) == [b"a", b"c"]


def test_pages_have_one_revision(client):
    revision = client.txn(then=[txn.put(key, "") for key in "abcde"]).revision
    first = client.list("", limit=2)
    scan = client.scan("", page_size=2)
    assert next(scan).key == b"a"
    client.delete(prefix="")

    rest = client.list("", after_key=first[-1].key, revision=first.revision)
    assert (keys(first), first.has_more, first.revision) == ([b"a", b"b"], True, revision)
    assert (keys(rest), rest.has_more) == ([b"c", b"d", b"e"], False)
    assert keys(scan) == [b"b", b"c", b"d", b"e"]


def test_a_lost_race_raises_with_the_current_pair(client):
    created = client.create("key", "1")
    with pytest.raises(stentor.Conflict):
        client.create("key", "2", ttl=60)

    replaced = client.replace("key", "3", mod_revision=created)
    with pytest.raises(stentor.Conflict) as lost:
        client.delete_unchanged("key", mod_revision=created)
    assert lost.value.current.value == b"3"

    client.delete_unchanged("key", mod_revision=replaced)
    with pytest.raises(stentor.Conflict) as lost:
        client.replace("key", "4", mod_revision=replaced)
    assert lost.value.current is None


def test_a_transaction_runs_one_branch(client):
    revision = client.put("a", "1")
    pair = client.get("a")
    when = [
        txn.exists("a"),
        txn.missing("b"),
        txn.value("a") != "2",
        txn.version("a") == 1,
        txn.mod_revision(prefix="a") < revision + 1,
    ]
    then = [txn.get("a"), txn.list("a"), txn.delete("a"), txn.put("b", "")]

    done = client.txn(when=when, then=then)
    assert done == stentor.TxnResult(True, revision + 1, [pair, [pair], 1, None])

    lost = client.txn(when=when, then=then, otherwise=[txn.get("b")])
    assert not lost
    assert keys(lost.results) == [b"b"]

    with pytest.raises(stentor.TooLarge):
        client.txn(then=[txn.get("a")] * 200)


def test_a_namespace_is_hidden(server, store):
    with stentor.Client(server.endpoint, namespace="/tenant/") as tenant:
        tenant.put("key", "")
        assert keys(tenant.list("")) == [b"key"]
    assert keys(store.list("")) == [b"/tenant/key"]


def test_only_an_unanswered_write_has_an_unknown_outcome(server, store):
    store.get("connect")
    hasty = store.with_timeout(0.5)
    with server.paused():
        with pytest.raises(stentor.UnknownOutcome):
            hasty.put("key", "")
        with pytest.raises(stentor.Unavailable):
            hasty.get("key")
