"""Arguments, results, and the likeness of the two clients."""

import inspect
import itertools
import math
import pickle
import re
from contextlib import suppress
from datetime import timedelta

import pytest
import stentor
from stentor import Client, Delete, KeyValue, Put, Synced


def evaluate(call):
    return eval(call, vars(stentor) | {"client": Client("127.0.0.1:1"), "pickle": pickle})


@pytest.mark.parametrize(
    "call",
    [
        "client.get(1)",
        "client.get([1, 2])",
        "client.get('key', revision=True)",
        "client.put('key', None)",
        "client.put('key', '', ttl='1')",
        "client.put('key', '', lease='1')",
        "client.put('key', '', lease=1, ttl=1)",
        "client.delete()",
        "client.delete('key', prefix='key')",
        "client.follow('key', resume=5)",
        "client.copy('key', decode=str)",
        "client.copy('key', decode=bool)",
        "client.copy('key').wait(1)",
        "client.txn(when=[True])",
        "client.txn(then=[txn.exists('key')])",
        "txn.exists('a') and txn.exists('b')",
        "txn.version('key') == 'one'",
        "Client([('host', 2379)])",
        "Client(tls=True)",
    ],
)
def test_a_wrong_type_raises_type_error(call):
    with pytest.raises(TypeError):
        evaluate(call)


@pytest.mark.parametrize(
    "call",
    [
        "client.get('\\ud800')",
        "client.get('key', revision=-1)",
        "client.get('key', revision=2**64)",
        "client.list('', limit=0)",
        "client.put('key', '', lease=0)",
        "client.lease(0)",
        "client.lease(float('nan'))",
        "client.lock('lock', timeout=-1)",
        "client.election('name').campaign('', timeout=0)",
        "client.follow('key', resume='nonsense')",
        "Client([])",
        "Client('no port')",
        "Client(user='root')",
        "Client(tls=Tls(cert='tls.crt'))",
    ],
)
def test_a_wrong_value_raises_value_error(call):
    with pytest.raises(ValueError):
        evaluate(call)


@pytest.mark.parametrize(
    ("call", "error", "advice"),
    [
        ("client.get_prefix('/a/')", AttributeError, "list(prefix="),
        ("client.lock('lock').is_acquired()", AttributeError, "held"),
        ("client.misspelled", AttributeError, "no attribute 'misspelled'"),
        ("client.delete('/a/', prefix=True)", TypeError, "write prefix="),
        ("client.follow('key', resume=b'saved')", TypeError, "update's position"),
        ("client.txn(when=txn.exists('key'))", TypeError, "are lists"),
        ("txn.version('key') >= 1", TypeError, "> n - 1"),
        ("client.list(start='b', end='a')", ValueError, "give the range no end"),
        ("Client('unix:///run/etcd.sock')", ValueError, "expected HOST:PORT"),
        ("pickle.dumps(client)", TypeError, "in each process"),
    ],
)
def test_a_likely_mistake_gets_advice(call, error, advice):
    with pytest.raises(error, match=re.escape(advice)):
        evaluate(call)


@pytest.mark.parametrize("method", ["watch", "follow", "delete"])
def test_a_key_that_looks_like_a_prefix_causes_a_warning(store, method):
    with pytest.warns(UserWarning, match="prefix='/task/'") as warnings:
        getattr(store, method)("/task/")
    assert warnings[0].filename == __file__

    # Any other warning fails the test.
    getattr(store, method)(b"/task/")


ODD_VALUES = [
    None,
    True,
    -1,
    0,
    2**63 - 1,
    10**400,
    1e-12,
    math.inf,
    math.nan,
    timedelta.max,
    "",
    "\0",
    b"\xff",
    [],
    object(),
]


def test_no_odd_argument_causes_a_panic(store, capfd):
    pair = {"key": "key", "value": ""}
    calls = [
        (store.get, {"key": "key"}),
        (store.list, {"prefix": ""}),
        (store.scan, {"start": "a"}),
        (store.put, pair),
        (store.replace, pair | {"mod_revision": 1}),
        (store.delete, {"start": "a"}),
        (store.txn, {}),
        (store.watch, {"start": "a"}),
        (store.follow, {"start": "a"}),
        (store.lease, {}),
        (store.register, pair),
        (store.lock, {"name": "lock"}),
        (Client, {}),
        (Put, pair),
    ]
    for function, valid in calls:
        for name, value in itertools.product(inspect.signature(function).parameters, ODD_VALUES):
            # PyO3 raises a panic as a BaseException.
            with suppress(TypeError, ValueError, TimeoutError, StopIteration, stentor.Error):
                result = function(**valid | {name: value})
                if isinstance(result, stentor.Stream):
                    result.next(timeout=0.01)
                elif isinstance(result, stentor.Lock | stentor.Registration):
                    with result:
                        pass

    # A panic of a background task is only printed.
    assert "panicked" not in capfd.readouterr().err


def test_results_can_be_built_compared_and_pickled():
    results = [
        KeyValue("key", "value"),
        Put("key", "value"),
        Put("key", "value", lease=7, previous=KeyValue("key", "old")),
        Delete("key", mod_revision=3),
        stentor.Reset(),
        stentor.Gap(after=2),
        Synced(revision=3),
        stentor.Listing([KeyValue("key", "")], revision=3),
        stentor.TxnResult(True),
    ]
    for result in results:
        assert results.count(result) == 1
        assert eval(repr(result), vars(stentor)) == result
        assert pickle.loads(pickle.dumps(result)) == result

    assert len({Put("key", "value"), Put(b"key", b"value")}) == 1
    assert "confidential" not in repr(Synced("confidential"))


def test_exceptions_keep_their_fields_between_processes(store):
    store.put("key", "value")
    with pytest.raises(stentor.Error) as conflict:
        store.create("key", "")
    assert pickle.loads(pickle.dumps(conflict.value)).current == store.get("key")


def public_members(cls):
    members = inspect.getmembers(cls)
    return {name: member for name, member in members if name[0] != "_" and name != "aclose"}


@pytest.mark.parametrize("name", [name for name in stentor.__all__ if name.startswith("Async")])
def test_both_clients_have_the_same_documented_names_and_parameters(name):
    blocking = public_members(getattr(stentor, name.removeprefix("Async")))
    twins = public_members(getattr(stentor, name))
    assert blocking.keys() == twins.keys()

    for member, twin in zip(blocking.values(), twins.values(), strict=True):
        assert member.__doc__ and twin.__doc__
        if callable(member):
            # Each generic method has type variables of its own, so compare the texts.
            parameters = [str(inspect.signature(each).parameters) for each in (member, twin)]
            assert parameters[0] == parameters[1]
