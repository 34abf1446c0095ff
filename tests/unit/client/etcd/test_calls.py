"""The requests that the programs for listings and members send to etcd."""

import pytest

from raftkv.client.etcd import calls, rpcs
from raftkv.client.sansio import requests
from raftkv.errors import Unsupported
from raftkv.wire.etcd import rpc_pb2 as rpc
from tests.unit.client.etcd.paper_etcd import PaperClient, PaperEtcd


def run(command, respond):
    """The answer to the command. `respond` gives the response to each RPC."""
    program, response = calls.program(None, command, "", lambda: 0.0), None
    try:
        while True:
            response = respond(program.send(response))
    except StopIteration as ended:
        return ended.value


def test_a_listing_of_keys_gets_large_values_in_small_pages_of_one_revision(monkeypatch):
    monkeypatch.setattr(calls, "FIRST_PAGE_KEYS", 2)
    monkeypatch.setattr(calls, "PAGE_BYTES", 5000)
    etcd, sizes = PaperEtcd(0, losses=0), []
    writer = PaperClient(etcd, session=False)
    keys = [b"k/%02d" % number for number in range(20)]
    for key in keys:
        writer.run(requests.put(key, bytes(1000)))

    def respond(sent):
        response = etcd.do(sent)
        sizes.append(response.ByteSize())
        writer.run(requests.put(b"k/later/%d" % len(sizes), b""))
        return response

    _, _, kvs, more, count = run(requests.range_(prefix="k/", keys_only=True), respond)
    assert [(kv[0], kv[-1]) for kv in kvs] == [(key, b"") for key in keys]
    assert (more, count) == (False, 20) and max(sizes) <= 5000


def add_learner(peer_urls):
    """The request that adds a learner to a cluster with these peer URLs."""
    sent = []

    def respond(one):
        if one.path == rpcs.MEMBER_LIST:
            return rpc.MemberListResponse(members=[rpc.Member(peerURLs=[url]) for url in peer_urls])
        sent.append(one.request)
        return rpc.MemberAddResponse()

    run(requests.change_members(add=[("n3", "c:2380", True)]), respond)
    return sent


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_new_member_gets_the_scheme_of_the_others(scheme):
    sent = add_learner([f"{scheme}://a:2380", f"{scheme}://b:2380"])
    assert sent == [rpc.MemberAddRequest(peerURLs=[f"{scheme}://c:2380"], isLearner=True)]


def test_the_scheme_of_a_new_member_is_not_guessed():
    with pytest.raises(Unsupported, match="etcdctl member add n3 --learner"):
        add_learner(["http://a:2380", "https://b:2380"])
