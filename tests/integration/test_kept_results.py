"""What `keep` needs of a real cluster: a right to the history, and an id that shows a restore."""

import os
from pathlib import Path

import pytest

import raftkv
from raftkv.errors import InvalidRequest, PermissionDenied
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.processes.users import ENVIRONMENT, ROOT, found


def add(old, new, todo):
    Path(new).write_text(" ".join([*(Path(old).read_text().split() if old else []), *todo]))


def publish(kv, folder, numbers, keep=2):
    with kv.lock("a/lock") as lock:
        path = lock.publish("a/model", add, folder=folder, inputs=[f"a/merged/{each}" for each in numbers], keep=keep)
    return [int(each.removeprefix("a/merged/")) for each in Path(path).read_text().split()]


@pytest.mark.parametrize("keep", [None, 2])
def test_the_refusal_of_a_merge_says_how_to_grant_the_right_to_the_history(keep, make_cluster, tmp_path_factory):
    cluster, folder = make_cluster(size=1, environment=ENVIRONMENT).start(), tmp_path_factory.mktemp("results")
    found(cluster)
    with raftkv.Client(cluster.endpoints, user=ROOT[0], password=ROOT[1]) as root:
        root.user_add("team", "x")
        root.role_add("team")
        root.user_grant_role("team", "team")
        root.role_grant_permission("team", "readwrite", prefix="a/")
        with raftkv.Client(cluster.endpoints, user="team", password="x") as kv:
            with pytest.raises(PermissionDenied, match=r"grant-permission ROLE readwrite raftkv\.results/a/model`"):
                publish(kv, folder, [1], keep=keep)
            assert not os.listdir(folder)
            root.role_grant_permission("team", "readwrite", key="raftkv.results/a/model")
            assert publish(kv, folder, [1], keep=keep) == [1]
            assert publish(kv, folder, [2], keep=keep) == [1, 2]
            with kv.lock("a/lock") as lock:
                assert lock.undo("a/model", "a/merged/2", folder=folder) == ["a/merged/2"]


@pytest.mark.parametrize("how", ["restore", "import"])
def test_no_file_from_before_a_restore_or_an_import_is_deleted(make_cluster, tmp_path_factory, how):
    def run(*words):
        ran = run_raftkv(*map(os.fspath, words), environment={"RAFTKV_ENDPOINTS": cluster.endpoints})
        assert ran.returncode == 0, ran.stderr

    cluster, folder = make_cluster(size=1).start(), tmp_path_factory.mktemp("results")
    saved = tmp_path_factory.mktemp("backups") / "saved"
    with raftkv.Client(cluster.endpoints) as kv:
        for number in range(3):
            publish(kv, folder, [number])
        run(*(("snapshot", "save") if how == "restore" else ("export", "--file")), saved)
        publish(kv, folder, [3])
    earlier = set(os.listdir(folder))
    if how == "restore":
        (node,) = cluster.nodes
        node.kill()
        run("snapshot", "restore", saved, "--data-dir", node.data_directory, "--name", node.name, "--replace")
    else:
        cluster = make_cluster(size=1)
    cluster.start()
    if how == "import":
        run("import", saved)
    with raftkv.Client(cluster.endpoints) as kv:
        for count in range(3, 10):
            assert publish(kv, folder, range(count)) == list(range(count))
    assert earlier <= set(os.listdir(folder))
    assert len(os.listdir(folder)) == len(earlier) + 3


@pytest.mark.parametrize("prefix", ["", "a/"])
@pytest.mark.parametrize("keep", [None, 5])
def test_an_import_of_an_older_export_loses_no_input(make_cluster, tmp_path_factory, keep, prefix):
    def run(*words):
        ran = run_raftkv(*map(os.fspath, words), environment={"RAFTKV_ENDPOINTS": cluster.endpoints})
        assert ran.returncode == 0, ran.stderr
        return ran.stderr.decode()

    cluster, folder = make_cluster(size=1).start(), tmp_path_factory.mktemp("results")
    older, newer = (tmp_path_factory.mktemp("exports") / "saved" for _ in range(2))
    with raftkv.Client(cluster.endpoints) as kv:
        for number, saved in enumerate((older, newer)):
            publish(kv, folder, [number], keep=keep)
            run("export", *filter(None, [prefix]), "--file", saved)
        assert ("until those are undone" in run("import", older)) == (not prefix)
        for numbers in ([2], [1]):
            with pytest.raises(InvalidRequest, match=r"rolled back .* undo model\."):
                publish(kv, folder, numbers, keep=keep)
        with kv.lock("a/lock") as lock:
            assert lock.undo("a/model", "a/merged/1", folder=folder) == ["a/merged/1"]
        assert publish(kv, folder, range(3), keep=keep) == [0, 1, 2]
    # A move to another cluster begins with a trial, and ends with a newer export.
    cluster = make_cluster(size=1).start()
    assert run("import", older) + run("import", newer) == ""
    with raftkv.Client(cluster.endpoints) as kv:
        assert publish(kv, folder, range(3), keep=keep) == [0, 1, 2]


def test_on_etcd_inputs_and_undo_work_and_keep_is_refused(healthy, tmp_path):
    with raftkv.Client(f"etcd://{healthy.endpoints}") as kv:
        assert publish(kv, tmp_path, range(150), keep=None) == list(range(150))
        with kv.lock("a/lock") as lock:
            assert len(lock.undo("a/model", "a/merged/149", folder=tmp_path)) == 50
        with pytest.raises(InvalidRequest, match="etcd"):
            publish(kv, tmp_path, [150])
