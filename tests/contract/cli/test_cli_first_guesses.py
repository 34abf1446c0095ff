"""A value is stored as given or refused without being printed, and a wrong guess gets the right command."""

import re
import shlex

import pytest

PEM = "-----BEGIN KEY-----\nSECRET==\n-----END KEY-----"


@pytest.mark.parametrize("value", [PEM, "---\na: 1", "- a\n- b", "--lr 0.1", "-5", "@daily"])
@pytest.mark.parametrize("verb", ["put", "kv put"])
def test_text_is_stored_as_given(cli, recording_cluster, verb, value):
    assert cli(*verb.split(), "k", value) == (0, b"OK\n", "")
    assert recording_cluster.kv.get("k") == value.encode()


@pytest.mark.parametrize(
    "value", ["--SECRET", "-SECRET", "-oSECRET", "-hSECRET", "-wSECRET", "--a=SECRET b", "--user SECRET"]
)
@pytest.mark.parametrize("verb", ["put", "queue put"])
def test_a_value_that_looks_like_an_option_needs_two_dashes(cli, bad_usage, verb, value):
    error = bad_usage(*verb.split(), "k", value)
    assert "SECRET" not in error and "write -- before" in error
    assert cli(*verb.split(), "k", "--", value).code == 0


@pytest.mark.parametrize(
    ("line", "stdin"),
    [
        ("put k my SECRET", ""),
        ("put k --lease SECRET", ""),
        ("elect e my SECRET", ""),
        ("job submit --SECRET", ""),
        ("'put k SECRET'", ""),
        (f"get k '{PEM}'", ""),
        ("txn 'put k SECRET'", ""),
        ("txn", "value(k) = my SECRET"),
        ("txn", "mod(k) = SECRET"),
        ("txn", "\nput k my\nSECRET"),
        ("""import '{"key": "k", "value": "SECRET"}'""", ""),
        ("import", '{"key": "k", "value_b64": "SECRET!"}'),
    ],
)
def test_no_error_prints_a_value(cli, recording_cluster, line, stdin):
    code, _, error = cli(*shlex.split(line), stdin=stdin.encode())
    assert code in (1, 2) and "SECRET" not in error and "internal" not in error


@pytest.mark.parametrize(
    "word",
    [
        '"{"lr": 0.1}"',
        '"["a b"]"',
        '"[""]"',
        '""a""',
        '"say "hi""',
        '"dir="/a""',
        "'{'a': 1}'",
        "'b'a''",
        '"b"a""',
        '"<a b="c"/>"',
        '"a;"b";c"',
        '"say "hi"."',
        "'rock'n'roll'",
        """'{"run": "echo 'a'"}'""",
    ],
)
@pytest.mark.parametrize("start", ["\nput k ", "value(k) = "])
def test_txn_refuses_a_value_that_would_lose_quotes(cli, recording_cluster, start, word):
    code, _, error = cli("txn", stdin=(start + word).encode())
    assert (code, recording_cluster.kv.get("k")) == (1, None) and "would be lost" in error


@pytest.mark.parametrize(
    "word",
    [
        '"a b"/c',
        '"a"b',
        '"host":"80"',
        '"a"/b/"c"',
        '"a""b"',
        '"4"x"3"',
        '"s3://bucket/"run7"/ckpt"',
        '"""model"',
        '"name=""model"',
        '"http://host:"80"/a"',
        '"model"v2".pt"',
        '"run"7""',
        '"lr="1",size="2',
        """'{"name":"run-'7'"}'""",
        """'{"name":"run'7'"}'""",
        """'{"a":['1','2']}'""",
        r'"{\"a\": 1}"',
        shlex.quote("say 'hi'"),
        """'{"a": '5'}'""",
    ],
)
def test_txn_joins_pieces_as_a_shell_does(cli, recording_cluster, word):
    assert cli("txn", stdin=f"\nput k {word}".encode()).code == 0
    assert [recording_cluster.kv.get("k").decode()] == shlex.split(word)


@pytest.mark.parametrize("start", ["# title\n\nmod(k) = 0", "# title\n\n# more\n\n\nmod(k) = 0", "# nothing"])
def test_txn_can_begin_with_a_comment(cli, recording_cluster, start):
    assert cli("txn", stdin=f"{start}\n\nput k v".encode()).stdout == b"SUCCESS\nOK\n"


def test_the_name_of_a_file_is_not_stored_in_silence(cli, recording_cluster, bad_usage, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "config").touch()
    assert "put KEY - < FILE" in bad_usage("kv", "put", "k", "@config")
    assert "put KEY - < FILE" in cli("put", "k", "@config").stderr
    assert recording_cluster.kv.get("k") == b"@config"


@pytest.mark.parametrize("text", [b"[\n", b'{"key": "k", "flags": 0, "value": "MQ=="}'])
def test_import_says_how_to_convert_an_export_of_consul(cli, recording_cluster, text):
    code, _, error = cli("import", stdin=text)
    assert code == 1 and "{key, value_b64: .value}" in error


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("SET k v EX 10", "put KEY VALUE --ttl"),
        ("set k v nx", "put KEY VALUE --if-absent"),
        ("set k v NX PX 5000", "--ttl SECONDS --if-absent"),
        ("put k v --ex 10", "put KEY VALUE --ttl"),
        ("SETEX k 10 v", "put KEY VALUE --ttl"),
        ("setnx k v", "--if-absent"),
        ("expire k 10", "--ttl"),
        ("ttl k", "lease_id from raftkv get"),
        ("keys a*", "--prefix --keys-only"),
        ("--scan", "--prefix --keys-only"),
        ("kv list", "--prefix --keys-only"),
        ("kv get -keys", "--prefix --keys-only"),
        ("kv get -recurse", "get '' --prefix"),
        ("kv get -detailed k", "-o json"),
        ("kv get -http-addr=a:1 k", "--endpoints"),
        ("kv put -cas -modify-index=4 k v", "put KEY VALUE --if-revision"),
        ("kv delete -modify-index=4 -cas k", "del KEY --if-revision"),
        ("del a --recurse", "del PREFIX --prefix"),
        ("watch k -- make", "| while read"),
        ("ptu k v", "put?"),
        ("exprot", "export?"),
        ("delte k", "delete?"),
        ("reload", "unknown verb 'reload' ("),
    ],
)
def test_a_wrong_guess_is_told_the_right_command(bad_usage, line, advice):
    assert advice in bad_usage(*line.split())


def test_the_help_begins_with_the_first_steps_and_groups_the_verbs(cli):
    headings = re.findall(r"^(\w.*):$", cli("--help").stdout.decode(), re.MULTILINE)
    assert headings[:6] == ["start here", "keys", "coordination", "jobs", "training", "cluster"]
    assert cli("help", "set") == cli("put", "--help")


@pytest.mark.parametrize(
    ("line", "advice"),
    [("lock -n x -- true", "--wait 0"), ("lock x -c true", "-- sh -c"), ("del k --prev-kv", "a get before the del")],
)
def test_options_of_flock_and_etcdctl_get_advice(bad_usage, line, advice):
    assert advice in bad_usage(*line.split())
