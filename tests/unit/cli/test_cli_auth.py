"""Users, roles, and logging in from the command line."""

from base64 import b64decode
from typing import Any

import pytest

from raftkv.client.sansio.auth_requests import AuthStatus, Permission
from raftkv.errors import AuthFailed
from raftkv_cli.connection import secrets
from raftkv_cli.connection.probe import ProbeReply

OK, FAILED, USAGE = 0, 1, 2


@pytest.mark.parametrize(
    ("words", "variables", "login"),
    [
        ([], {}, (None, "")),
        (["--user", "ann:secret"], {}, ("ann", "secret")),
        (["--user", "ann:se:cret"], {}, ("ann", "se:cret")),
        (["--user", "ann:"], {}, ("ann", "")),
        (["--user", "ann", "--password", "secret"], {}, ("ann", "secret")),
        (["--user", "ann"], {"RAFTKV_PASSWORD": "secret"}, ("ann", "secret")),
        ([], {"RAFTKV_USER": "ann:secret"}, ("ann", "secret")),
        ([], {"RAFTKV_USER": "ann", "RAFTKV_PASSWORD": "secret"}, ("ann", "secret")),
        (["--user", "bob:x"], {"RAFTKV_USER": "ann:secret"}, ("bob", "x")),
        ([], {"RAFTKV_USER": "", "RAFTKV_PASSWORD": "left over"}, (None, "")),
    ],
)
def test_the_login_comes_from_options_and_variables(cli, recording_cluster, monkeypatch, words, variables, login):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert cli(*words, "put", "k", "v").code == OK
    assert recording_cluster.options("user", "password") == [login]


def test_a_password_is_asked_for_on_the_terminal(cli, recording_cluster, monkeypatch, tmp_path):
    monkeypatch.setattr(secrets, "TERMINAL", str(tmp_path / "none"))
    result = cli("--user", "ann", "put", "k", "v")
    assert result.code == USAGE
    assert "no password for user ann" in result.stderr
    (tmp_path / "tty").touch()
    monkeypatch.setattr(secrets, "TERMINAL", str(tmp_path / "tty"))
    monkeypatch.setattr("getpass.getpass", lambda prompt: f"answer to {prompt}")
    assert cli("--user", "ann", "put", "k", "v").code == OK
    assert recording_cluster.options("user", "password") == [("ann", "answer to Password of ann: ")]


def test_the_list_of_all_locks_asks_for_the_password(cli, monkeypatch):
    """It needs no client, only a route of the console."""
    logins: list[bytes] = []

    def probe(*arguments: Any) -> ProbeReply:
        logins.append(b64decode(arguments[-1]))
        return ProbeReply(200, '{"complete": true, "items": [], "next": null}', 0.1)

    monkeypatch.setattr("raftkv_cli.connection.console.probe", probe)
    monkeypatch.setattr(secrets, "ask_password", lambda user: "typed")
    assert cli("--user", "ann", "lock", "--queue", "-o", "json") == (OK, b"[]\n", "")
    assert logins == [b"ann:typed"]


@pytest.mark.parametrize("words", [["--password", "x"], ["--user", ":x"], ["--user", ""]])
def test_a_user_has_a_name(cli, recording_cluster, words):
    assert cli(*words, "get", "k").code == USAGE
    assert recording_cluster.options("user", "password") == []


def test_a_refused_login_is_one_line(cli, recording_cluster):
    recording_cluster.error = AuthFailed()
    code, output, line = cli("--user", "ann:x", "put", "k", "v")
    assert (code, output) == (FAILED, b"")
    assert line.startswith("raftkv put: auth_failed: ")
    assert line.count("\n") == 1


@pytest.mark.parametrize(
    ("words", "stdin", "asked"),
    [
        (["user", "add", "ann:secret"], b"", ("user_add", {"name": "ann", "password": "secret"})),
        (["user", "add", "ann"], b"secret\n", ("user_add", {"name": "ann", "password": "secret"})),
        (["user", "add", "ann", "--new-user-password", "x"], b"", ("user_add", {"name": "ann", "password": "x"})),
        (["user", "add", "ann", "--no-password"], b"", ("user_add", {"name": "ann", "password": None})),
        (["user", "add", "ann:", "--empty-password"], b"", ("user_add", {"name": "ann", "password": ""})),
        (["user", "add", "ann"], b"\xef\xbb\xbfsecret\r\n", ("user_add", {"name": "ann", "password": "secret"})),
        (["user", "passwd", "ann"], b"newer\r\n", ("user_change_password", {"name": "ann", "password": "newer"})),
        (["user", "delete", "ann", "--keep-jobs"], b"", ("user_delete", {"name": "ann"})),
        (["user", "grant-role", "ann", "r"], b"", ("user_grant_role", {"user": "ann", "role": "r"})),
        (["user", "revoke-role", "ann", "r"], b"", ("user_revoke_role", {"user": "ann", "role": "r"})),
        (["role", "add", "r"], b"", ("role_add", {"role": "r"})),
        (["role", "delete", "r"], b"", ("role_delete", {"role": "r"})),
        (["auth", "enable"], b"", ("auth_enable", {})),
        (["auth", "disable"], b"", ("auth_disable", {})),
    ],
)
def test_changes_of_users_and_roles(cli, recording_cluster, words, stdin, asked):
    recording_cluster.instead[asked[0]] = lambda *_: None
    assert cli(*words, stdin=stdin) == (OK, b"OK\n", "")
    before = [("status", {})] if asked[0] == "auth_enable" else []  # for its warnings about the peer ports
    assert recording_cluster.asked == [*before, asked]
    assert cli(*words, "-o", "json", stdin=stdin).document == {"ok": True}


@pytest.mark.parametrize(
    ("words", "bounds"),
    [
        (["k"], {"key": b"k", "range_end": None, "prefix": None}),
        (["a", "b"], {"key": b"a", "range_end": b"b", "prefix": None}),
        (["a/", "--prefix"], {"key": None, "range_end": None, "prefix": b"a/"}),
        (["", "--prefix", "--all"], {"key": None, "range_end": None, "prefix": b""}),
        (["a", "--from-key"], {"key": b"a", "range_end": b"\0", "prefix": None}),
        (["", "--from-key", "--all"], {"key": b"\0", "range_end": b"\0", "prefix": None}),
    ],
)
def test_permissions(cli, recording_cluster, words, bounds):
    recording_cluster.kv.role_add("r")
    assert cli("role", "grant-permission", "r", "readwrite", *words).code == OK
    assert cli("role", "revoke-permission", "r", *words).code == OK
    assert recording_cluster.asked == [
        ("role_grant_permission", {"role": "r", "kind": "readwrite", **bounds}),
        ("role_revoke_permission", {"role": "r", **bounds}),
    ]


def test_output_of_users_roles_and_status(cli, recording_cluster):
    for user in ("ann", "zoe"):
        recording_cluster.kv.user_add(user, None)
    for role in ("jobs", "r"):
        recording_cluster.kv.role_add(role)
        recording_cluster.kv.user_grant_role("ann", role)
    recording_cluster.instead["role_get"] = lambda role: [
        Permission("read", b"k", b""),
        Permission("write", b"a/", b"a0"),
        Permission("read", b"a", b"c"),
        Permission("readwrite", b"m", b"\0"),
        Permission("readwrite", b"\0", b"\0"),
    ]
    recording_cluster.instead["auth_status"] = lambda: AuthStatus(True, 7)
    assert cli("user", "list") == (OK, b"ann\nzoe\n", "")
    assert cli("user", "get", "ann") == (OK, b"jobs\nr\n", "")
    assert cli("user", "get", "ann", "-o", "json").document == {"name": "ann", "roles": ["jobs", "r"]}
    assert cli("user", "get", "ann", "-o", "table").stdout == b"NAME  ROLES\nann   jobs, r\n"
    assert cli("role", "list", "-o", "json").document == ["jobs", "r"]
    assert cli("role", "get", "r").stdout.decode().splitlines() == [
        "read k",
        "write a/* (prefix)",
        "read from a to before c",
        "readwrite from m on",
        "readwrite everything",
    ]
    document = cli("role", "get", "r", "-o", "json").document
    assert document["permissions"][1] == {"kind": "write", "key": "a/", "range_end": "a0"}
    assert cli("role", "get", "r", "-o", "table").code == OK
    assert cli("auth", "status") == (OK, b"enabled\n", "")
    assert cli("auth", "status", "-o", "json").document == {"enabled": True, "revision": 7}
    assert cli("auth", "status", "-o", "table").stdout == b"ENABLED  REVISION\ntrue     7\n"
    assert cli("user", "get", "bob").code == FAILED


@pytest.mark.parametrize(
    "words",
    [
        ["user"],
        ["user", "ad", "ann"],
        ["user", "add"],
        ["user", "add", "ann", "r"],
        ["user", "add", "ann:x", "--no-password"],
        ["user", "add", "ann:x", "--new-user-password", "y"],
        ["user", "list", "--no-password"],
        ["user", "passwd", "ann", "--no-password"],
        ["user", "grant-role", "ann"],
        ["role", "grant-permission", "r", "all", "k"],
        ["role", "grant-permission", "r", "read"],
        ["role", "grant-permission", "r", "read", "a", "b", "--prefix"],
        ["role", "grant-permission", "r", "read", "a", "--from-key", "--prefix"],
        ["role", "grant-permission", "r", "read", ""],
        ["role", "revoke-permission", "r"],
        ["role", "grant-permission", "r", "read", "", "--prefix"],
        ["role", "grant-permission", "r", "read", "", "--from-key"],
        ["role", "revoke-permission", "r", "", "--prefix"],
        ["role", "delete", ""],
        ["user", "delete", ""],
        ["user", "grant-role", "ann", ""],
        ["user", "add", "ann:"],
        ["user", "add", "ann", "--new-user-password", ""],
        ["user", "add", "ann:x", "--empty-password"],
        ["user", "passwd", "ann", "--new-user-password", ""],
        ["move-leader", ""],
        ["auth", "enable", "now"],
        ["auth"],
    ],
)
def test_bad_usage_sends_no_request(bad_usage, words):
    bad_usage(*words)


@pytest.mark.parametrize(
    ("stdin", "cause"),
    [
        (b"", "standard input has no password"),
        (b"\n", "is empty; confirm with --empty-password"),
        (b"secret \n", "starts or ends with a blank"),
        ("geheim\u00e4".encode("cp1252"), "is not UTF-8"),
        ("secret".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
    ],
)
def test_a_password_file_that_is_ambiguous(cli, recording_cluster, stdin, cause):
    for action in ("add", "passwd"):
        code, _, stderr = cli("user", action, "ann", stdin=stdin)
        assert code in (FAILED, USAGE)
        assert cause in stderr
        assert "secret" not in stderr
    assert recording_cluster.asked == []


def test_a_stray_argument_is_not_repeated_as_it_can_be_a_password(cli, recording_cluster):
    assert "secret" not in cli("user", "add", "ann", "secret").stderr


def test_a_new_password_is_typed_twice(cli, recording_cluster, monkeypatch):
    answers = iter(["one", "one", "one", "two"])
    monkeypatch.setattr("getpass.getpass", lambda prompt: next(answers))

    class Terminal:
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr(secrets.sys, "stdin", Terminal())
    assert secrets.new_password("ann") == "one"
    with pytest.raises(secrets.UsageError):
        secrets.new_password("ann")


def test_a_password_that_is_not_text_is_one_line(cli, recording_cluster):
    recording_cluster.instead["user_add"] = lambda name, password: password.encode()
    code, _, line = cli("user", "add", "ann:\udcc3")
    assert (code, line.count("\n")) == (USAGE, 1)
    assert "the encoding of the locale" in line
