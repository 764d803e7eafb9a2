"""Tests of the API run with each server and both clients. Those of the binding need only one."""

import asyncio
import os
from contextlib import closing

import pytest
import stentor
from harness import ETCDS, STENTOR, TIMEOUT, Blocking, Server


def pytest_configure():
    if STENTOR not in os.environ or not ETCDS:
        raise pytest.UsageError("the tests need Stentor and etcd: run `cargo xtask python`")
    for name in list(os.environ):
        if name.startswith(("ETCD_", "ETCDCTL_")):
            del os.environ[name]


@pytest.fixture(
    scope="session", params=[STENTOR, *ETCDS], ids=lambda name: name.removeprefix("STENTOR_TEST_")
)
def each_program(request):
    return os.environ[request.param]


@pytest.fixture(scope="session")
def each_server(each_program, tmp_path_factory):
    with Server(each_program, tmp_path_factory.mktemp("server")) as server:
        yield server


@pytest.fixture(params=["blocking", "asyncio"])
def client(request, each_server):
    """Each kind of client, with each server. The store is empty."""
    with closing(asyncio.new_event_loop()) as loop:
        if request.param == "blocking":
            client = stentor.Client(each_server.endpoint, timeout=TIMEOUT)
        else:
            client = Blocking(stentor.AsyncClient(each_server.endpoint, timeout=TIMEOUT), loop)

        with client:
            client.delete(prefix="")
            yield client


@pytest.fixture
def server(tmp_path):
    """A Stentor for one test."""
    with Server(os.environ[STENTOR], tmp_path) as server:
        yield server


@pytest.fixture
def store(server):
    """A blocking client of `server`."""
    with stentor.Client(server.endpoint, timeout=TIMEOUT) as client:
        yield client
