"""A new member refuses a directory with the content of another program, and accepts what lies on any volume."""

import pytest

from raftkv.errors import ConfigError
from raftkv.server.storage.foreign_content import check_no_foreign_content


def fill(directory, names):
    for name in names.split():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.mkdir() if name.endswith("/") else path.touch()
    return directory


@pytest.mark.parametrize(
    "names",
    [
        "",
        "lost+found/#12 .snapshot/hourly/x ..data/x .keep aquota.user @eaDir/x",
        "raftkv.toml tls/ca.pem tls/n1/key.pem backups/last.rkv raftkv.log README.md empty/",
        "LOCK wal/ store/ snapshots/ preflight.tmp damaged/found before-recovery-1/member.json",
        "member.json building.tmp/store/x",  # a recovery was killed, and the old data is intact
        "member.json member/snap/db notes.doc rescued-1.rkv",  # an earlier release has started there
        "joining.json notes.doc",
        "replacement-1/member.json notes.doc",
    ],
)
def test_accepted(tmp_path, names):
    check_no_foreign_content(fill(tmp_path, names))
    check_no_foreign_content(tmp_path / "missing")


@pytest.mark.parametrize(
    ("names", "said"),
    [
        ("member/snap/db lost+found/", "the data of etcd (member/)"),
        ("LOCK wal/ data/member/wal/0.wal", "the data of etcd (data/member/)"),
        ("snap/db wal/0.wal", "it has snap;"),
        ("PG_VERSION base/1/2 raftkv.toml", "it has PG_VERSION, base;"),
        ("n1/member.json n2/member.json", "it has n1, n2;"),
        ("work.tmp", "it has work.tmp;"),  # a member would delete it as a leftover of its own
        ("a b c d e f g", "it has a, b, c, d, e and 2 more;"),
        ("\x1b[2J", "it has \\x1b[2J;"),
        ("LOCK wal/ store/ building.tmp/store/x", "has not finished"),
        ("rescued-1.rkv", "rescued-1.rkv; if a majority"),
    ],
)
def test_refused(tmp_path, names, said):
    with pytest.raises(ConfigError) as raised:
        check_no_foreign_content(fill(tmp_path, names))
    assert said in raised.value.message


def test_a_link_to_itself_is_not_followed_for_ever(tmp_path):
    (tmp_path / "loop").symlink_to(tmp_path)
    with pytest.raises(ConfigError, match="it has loop"):
        check_no_foreign_content(tmp_path)
