"""Files and variables as editors and shells leave them are read as the clean text, or refused with the cause."""

import pytest

from tests.contract.messages import mentions

CLEAN = "größe = 1\nname = 'a'\n"


@pytest.mark.parametrize(
    "data",
    [
        CLEAN.encode(),
        b"\xef\xbb\xbf" + CLEAN.encode(),
        CLEAN.replace("\n", "\r\n").encode("utf-8-sig"),
        CLEAN.replace("\n", "\r").encode(),
        b"".join(line.encode("utf-8-sig") for line in CLEAN.splitlines(keepends=True)),  # joined files
        b"".join(line.encode("utf-16") for line in CLEAN.splitlines(keepends=True)),
        b"\xff\xfe" + CLEAN.encode("utf-16-le"),
        b"\xfe\xff" + CLEAN.replace("\n", "\r\n").encode("utf-16-be"),
    ],
)
def test_the_same_text(cli, recording_cluster, data):
    assert cli("job", "submit", "--id", "a", "-", stdin=data).code == 0
    assert recording_cluster.kv.jobs("jobs").show("a").payload == CLEAN.rstrip()
    assert cli("put", "k", "-", stdin=data).code == 0
    assert recording_cluster.kv.get("k") == data, "a value is not text"


@pytest.mark.parametrize(
    ("data", "facts"),
    [
        (b"a = 1\nb = 'gr\xf6\xdfe'\n", ["line 2", "0xf6"]),
        (CLEAN.encode("utf-16-le"), ["line 1", "0xf6"]),
        ("a = 1".encode("utf-16-le"), ["line 1", "UTF-16", "byte-order mark"]),
        (b"\xff\xfea", ["line 1", "UTF-16-LE"]),
        (b"a\n\0", ["line 2", "NUL"]),
    ],
)
def test_other_encodings_are_named(cli, recording_cluster, data, facts):
    code, _, stderr = cli("txn", stdin=data)
    assert code == 1 and mentions(stderr, "UTF-8", *facts)
    assert "b = " not in stderr


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n"])
def test_the_same_password(cli, recording_cluster, encoding, end):
    assert cli("user", "add", "ann", stdin=f"gehéim{end}".encode(encoding)).code == 0
    assert ("user_add", {"name": "ann", "password": "gehéim"}) in [asked[:2] for asked in recording_cluster.asked]


@pytest.mark.parametrize("note", [b"caf\xe9\n", b"\0"])
def test_the_lines_after_a_password_are_not_read(cli, recording_cluster, note):
    assert cli("user", "add", "ann", stdin=b"secret\n" + note).code == 0
    assert ("user_add", {"name": "ann", "password": "secret"}) in [asked[:2] for asked in recording_cluster.asked]


@pytest.mark.parametrize(("data", "fact"), [(b"# \xe9\n", "0xe9"), ("#!/bin/bash\n".encode("utf-16-le"), "NUL")])
def test_a_template_that_is_no_text_is_named(cli, recording_cluster, tmp_path, data, fact):
    (tmp_path / "header.sh").write_bytes(data)
    code, _, stderr = cli("job", "dispatch", "slurm", str(tmp_path / "header.sh"))
    assert code == 1 and "header.sh" in stderr and mentions(stderr, "line 1", fact, "UTF-8")


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("words", [["-"], ["--lines"], ["--sweep", "s"]])
def test_no_command_is_submitted_with_nul_bytes(cli, recording_cluster, words, encoding):
    code, _, stderr = cli("job", "submit", *words, stdin="echo a\n".encode(encoding))
    assert code == 1 and mentions(stderr, "standard input", "NUL", "UTF-8")
    assert recording_cluster.kv.jobs("jobs").list() == []


@pytest.mark.parametrize(("text", "name"), [(" prod \r\n", "prod"), ("\ufeffprod", "prod"), ('"', '"')])
def test_a_variable_loses_what_surrounds_it_but_a_password_keeps_its_blanks(
    cli, recording_cluster, monkeypatch, text, name
):
    monkeypatch.setenv("RAFTKV_CLUSTER_NAME", text)
    monkeypatch.setenv("RAFTKV_PASSWORD", " pass word \r\n")
    cli("get", "k", "--user", "ann")
    assert recording_cluster.options("cluster_name", "password") == [(name, " pass word ")]


@pytest.mark.parametrize("text", ['"SECRET"', "'SECRET' ", "“SECRET”"])
def test_a_variable_in_quotes_is_refused_without_its_value(bad_usage, monkeypatch, text):
    monkeypatch.setenv("RAFTKV_CLUSTER_NAME", text)
    error = bad_usage("get", "k")
    assert mentions(error, "RAFTKV_CLUSTER_NAME", "quotes") and "SECRET" not in error


@pytest.mark.parametrize("value", ["@", "@org/team", "@missing.yaml", "ann@example.org"])
def test_put_stores_a_value_with_an_at_sign(cli, recording_cluster, tmp_path, monkeypatch, value):
    monkeypatch.chdir(tmp_path)
    assert cli("put", "k", value) == (0, b"OK\n", "")
    assert recording_cluster.kv.get("k") == value.encode()


@pytest.mark.parametrize("value", ["@daily", "@org/team", "@example.org", "@scope/package@1.2"])
def test_the_put_of_consul_stores_a_name_with_an_at_sign(cli, recording_cluster, tmp_path, monkeypatch, value):
    monkeypatch.chdir(tmp_path)
    assert cli("kv", "put", "k", value) == (0, b"OK\n", "")
    assert recording_cluster.kv.get("k") == value.encode()
