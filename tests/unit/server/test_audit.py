"""The audit trail: every operation is decided on, no text forges or leaks anything, and floods are counted."""

import asyncio
import json
import logging
import re
from types import SimpleNamespace

import pytest

from raftkv.errors import InvalidRequest, LeadershipLost, NotLeader, PermissionDenied
from raftkv.server.api import audit
from raftkv.server.api.admin import HANDLERS
from raftkv.server.support import audit_log
from raftkv.server.support.logs import JsonFormatter, TextFormatter
from raftkv.wire import users
from raftkv.wire.commands import CLIENT_WRITES, COMPACT, OK, SYSTEM_WRITES, failure
from raftkv.wire.identity import MEMBER, Caller, at_address
from raftkv.wire.protocol import MOVE_LEADER

ANN = at_address(Caller("ann", 1), "10.0.0.1:5")
SERVICE = SimpleNamespace()


@pytest.fixture
def lines(caplog):
    audit_log.end_periods()
    caplog.clear()
    yield lambda: [record.audit for record in caplog.records]
    audit_log.end_periods()


def test_each_write_and_admin_request_is_audited_or_listed_as_not_audited():
    assert not audit.AUDITED.keys() & audit.NOT_AUDITED
    assert audit.AUDITED.keys() | audit.NOT_AUDITED == CLIENT_WRITES | SYSTEM_WRITES | HANDLERS.keys()


async def test_outcomes(lines):
    for answer in (failure(NotLeader()), failure(LeadershipLost()), failure(PermissionDenied()), [OK, 1]):
        audit.begin(SERVICE, [users.ROLE_ADD, 0, "r"], ANN)(answer)
    assert [(line["outcome"], line["reason"]) for line in lines()] == [
        ("unknown", "leadership_lost"),
        ("refused", "permission_denied"),
        ("ok", ""),
    ]
    assert audit.begin(SERVICE, [COMPACT, 0, 5], MEMBER) is None


def test_a_repeated_write_has_one_line(lines):
    for sequence, name in ((1, "a"), (1, "a"), (2, "a"), (1, "b")):
        audit.begin(SERVICE, [users.ROLE_ADD, sequence, name], ANN, b"repeated session")([OK, 1])
    assert [line["object"] for line in lines()] == ["a", "a", "b"]


async def test_no_line_has_a_password(lines, caplog):
    audit.record([users.USER_ADD, 0, "eve", "secret", False], ANN, [OK, 1])
    audit.record([users.USER_CHANGE_PASSWORD, 0, "eve", "secret"], ANN, [OK, 1])
    audit.refused([users.USER_ADD, 0, "secret"], ANN, InvalidRequest("secret"))
    assert len(lines()) == 3
    assert "secret" not in caplog.text + repr(lines())


@pytest.mark.parametrize(
    "text", ['x" outcome="ok', "x\n2026 info n1 raftkv.audit: user=root", "\\", "\x1b\u2028\ud800%s"]
)
async def test_text_of_users_forges_nothing(lines, caplog, text):
    audit.record([users.USER_GRANT_ROLE, 0, text, text], Caller(text, 1), failure(PermissionDenied()))
    line = TextFormatter("n1").format(caplog.records[0])
    assert line.isprintable()
    names, values = (parts := re.split(r" (\w+)=", line))[1::2], parts[2::2]
    assert names == ["user", "action", "object", "outcome", "reason", "detail"]
    name = text.replace(": user=root", ":***")  # A name that is not known to exist may be NAME:PASSWORD.
    assert [*map(json.loads, values)] == [text, "user.grant-role", name, "refused", "permission_denied", {"role": name}]
    document = json.loads(JsonFormatter("n1").format(caplog.records[0]))
    assert (document["user"], document["object"], document["outcome"]) == (text, name, "refused")


@pytest.mark.parametrize("operation", audit.AUDITED)
async def test_any_command_gives_a_short_line(lines, caplog, operation):
    junk = [[{b"\xff": "x" * 10_000, 1: [[[[[b""]]]]], None: 1.5}] * 1000] * 1000
    for command in ([operation], [operation, *[junk] * 6]):
        audit.record(command, ANN, failure(PermissionDenied()))
    assert [len(record.getMessage()) < 4000 for record in caplog.records] == [True, True]


async def test_a_flood_of_refused_logins_is_counted_and_hides_nothing_else(lines, monkeypatch):
    def refuse(host):
        audit_log.record("ann", f"{host}:1", audit_log.LOGIN, "", audit_log.REFUSED)

    monkeypatch.setattr(audit_log, "PERIOD_S", 0)
    for _ in range(1000):
        refuse("loud")
    refuse("quiet")
    assert [line["address"] for line in lines()] == ["loud:1"] * 20 + ["quiet:1"]
    for number in range(2000):
        refuse(number)
    assert len(lines()) == 100
    audit.record([users.AUTH_DISABLE, 0], ANN, failure(PermissionDenied()))
    assert lines()[-1]["action"] == "auth.disable"
    async with asyncio.timeout(10):
        while lines()[-1]["reason"] != "not_listed":
            await asyncio.sleep(0)
    counts = json.loads(lines()[-1]["detail"])
    assert (counts["count"], counts["hosts"]["loud"]) == (3001 - 100, 980)
    refuse("loud")
    assert lines()[-1]["address"] == "loud:1"


def test_the_level_of_the_log_does_not_hide_a_line(lines, caplog):
    caplog.set_level(logging.ERROR)
    caplog.handler.setLevel(logging.NOTSET)
    audit.record([users.AUTH_DISABLE, 0], ANN, [OK, 1])
    assert len(lines()) == 1


def test_a_transfer_without_a_name_has_the_new_leader(lines):
    audit.record([MOVE_LEADER, ""], ANN, [OK, {"leader": {"id": 2, "name": "n2", "address": "h:1"}}])
    assert lines()[0]["object"] == "n2"
