"""How a client learns that the members have changed: notices, their order, and the pings that keep a connection."""

import msgpack
import pytest

from raftkv.client.options import Options
from raftkv.client.sansio.endpoints import ClusterView, Handshake, Peer
from raftkv.client.sansio.member_contact import PING_EVERY_S, MemberContact
from raftkv.client.sansio.protocol import HELLO_ID, LOGIN_ID
from raftkv.wire.commands import OK
from raftkv.wire.protocol import MEMBERS_ID, PROTOCOL_VERSION

CLUSTER_ID = 7
OLD = Peer(1, "n1", "old:1")
NEW = Peer(4, "n4", "new:1")
BALANCER = "balancer:1"


def handshake(member, members, applied_index):
    return Handshake(member.id, "", CLUSTER_ID, "", None, members, "", 1, 1, 1, 1.0, applied_index=applied_index)


def notice(members, applied_index, cluster_id=CLUSTER_ID):
    hints = [peer._asdict() for peer in members]
    return [OK, {"cluster_id": cluster_id, "applied_index": applied_index, "members": hints}]


def greeted(endpoint=OLD.address, applied_index=10):
    view = ClusterView([endpoint])
    view.on_handshake(endpoint, handshake(OLD, (OLD,), applied_index))
    return view


@pytest.mark.parametrize("learner", [0, 1])
def test_renewals_and_other_calls_agree_on_each_address(learner):
    views = [greeted(), ClusterView([OLD.address])]
    views[1].learn_from(views[0])
    views[1 - learner].on_members_notice(notice([OLD, NEW._replace(address="")], 11))
    for applied_index, address in enumerate(["first:1", "second:1"], 12):
        views[learner].on_members_notice(notice([NEW._replace(address=address)], applied_index))
        assert [view.candidates(0.0) for view in views] == [[OLD.address, address]] * 2


@pytest.mark.parametrize(
    "tell",
    [
        lambda view: view.on_members_notice(notice([OLD], 15)),
        lambda view: view.on_members_notice(notice([OLD], 99, cluster_id=8)),
        lambda view: view.on_handshake(OLD.address, handshake(OLD, (OLD,), 15)),
        lambda view: view.on_members([OLD]),
        lambda view: view.on_members_notice([OK]),
        lambda view: view.on_members_notice([OK, {"cluster_id": CLUSTER_ID, "applied_index": 99, "members": 5}]),
    ],
    ids=["late notice", "other cluster", "member behind", "refusal", "empty", "malformed"],
)
def test_the_new_members_are_not_forgotten(tell):
    view = greeted()
    view.on_members_notice(notice([NEW], 20))
    tell(view)
    assert list(view.members.values()) == [NEW]


def test_members_that_give_no_index_are_believed_in_greetings_and_refusals():
    view = greeted()
    view.on_handshake(OLD.address, handshake(OLD, (OLD, NEW), 0))
    assert list(view.members.values()) == [OLD, NEW]
    view.on_members([NEW])
    assert list(view.members.values()) == [NEW]


def test_behind_a_balancer_a_notice_leads_to_no_other_address():
    view = greeted(BALANCER)
    view.on_members_notice(notice([NEW], 20))
    assert view.candidates(0.0) == [BALANCER]
    assert view.take_probes(0.5) == []


def test_a_notice_may_precede_the_answer_to_the_login():
    view = greeted()
    wire = Options(login=("ann", "secret")).new_wire(None, view)
    greeting = {"protocol": PROTOCOL_VERSION, "member_id": OLD.id, "cluster_id": CLUSTER_ID}
    for message in ((HELLO_ID, [OK, greeting]), (MEMBERS_ID, notice([NEW], 20)), (LOGIN_ID, [OK, 1])):
        assert wire.receive(msgpack.packb(message)) == []
    assert wire.broken is None and wire.handshake is not None
    assert list(view.members.values()) == [NEW]


def ping_times(*, is_up):
    contact = MemberContact(2.0)
    times = []
    for now in range(100):
        if contact.is_due(now, is_connected=is_up and bool(times)):
            times.append(now)
            contact.on_request(now, is_served=is_up)
    return times


def test_pings_are_rare_and_back_off_during_an_outage():
    assert ping_times(is_up=True) == [2, 32, 62, 92]
    assert ping_times(is_up=False) == [2, 4, 8, 16, 32, 62, 92]


def test_a_closed_connection_is_replaced_long_before_the_next_ping():
    contact = MemberContact(2.0)
    contact.on_request(2.0, is_served=True)
    assert contact.is_due(2.0 + PING_EVERY_S / 10, is_connected=False)
