"""A spawned worker gets equal new clients and recipes; what belongs to this process is refused."""

import pickle
from multiprocessing import context

import pytest

import raftkv
from raftkv.errors import InvalidRequest
from tests.contract.recipes.arguments import MADE
from tests.contract.support import client_of, have_same_options, login_of

BOTH = pytest.mark.parametrize("cls", [raftkv.Client, raftkv.AsyncClient])


def copied(value):
    return pickle.loads(pickle.dumps(value))


@BOTH
@pytest.mark.parametrize("options", [{}, {"timeout": 7, "cluster_name": "c", "tls": raftkv.Tls(verify=False)}])
def test_a_client_becomes_an_equal_new_one(cls, options):
    kv = cls("a:1,b:2", **options)
    copy = copied(kv)
    assert type(copy) is cls
    assert copy.endpoints == kv.endpoints
    assert have_same_options(copy, kv)


@BOTH
def test_a_client_without_endpoints_reads_the_environment_of_its_new_process(cls, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "a:1")
    monkeypatch.setenv("RAFTKV_USER", "ann:secret")
    pickled = pickle.dumps(cls())
    assert b"secret" not in pickled
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "b:1")
    copy = pickle.loads(pickled)
    assert (copy.endpoints, login_of(copy)) == (("b:1",), ("ann", "secret"))


@BOTH
def test_a_password_is_passed_to_new_processes_only(cls, monkeypatch):
    kv = cls("a:1", user="ann", password="secret")
    with pytest.raises(InvalidRequest, match="new process"):
        pickle.dumps(kv)
    monkeypatch.setattr(context, "get_spawning_popen", object)
    assert login_of(copied(kv)) == ("ann", "secret")


def test_a_subclass_is_made_with_its_own_arguments():
    copy = copied(OurClient("a"))
    assert (type(copy), copy.endpoints) == (OurClient, ("a:7",))


class OurClient(raftkv.Client):
    def __init__(self, host):
        super().__init__(f"{host}:7")


@BOTH
@pytest.mark.parametrize("name", MADE)
def test_recipes_share_the_new_client(cls, name):
    kv = cls("a:1")
    recipe, other, copy = copied((getattr(kv, name)(*MADE[name]), kv.counter("n"), kv))
    assert type(recipe) is type(getattr(kv, name)(*MADE[name]))
    assert client_of(other) is copy


@BOTH
def test_a_kept_lease_cannot_be_pickled(cls):
    kv = cls("a:1")
    for held in (kv.lease(5), kv.lock("l", lease=kv.lease(5))):
        with pytest.raises(InvalidRequest, match=r"KeptLease.*pickled"):
            pickle.dumps(held)
