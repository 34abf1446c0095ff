"""Real merges that add have each input once, through kills, signals, outages, a restore, and an export and import."""

import os
import signal
import subprocess
import sys

import pytest

import raftkv
from tests.contract.support import RAFTKV, holds_for, raftkv_environment, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.long]

OUTAGE_S = 7  # longer than the default timeout
MERGE = """
import os, shutil, signal, sys, time
from pathlib import Path
for number in (signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda *_: sys.exit(0))
old, new, shard = os.environ["RAFTKV_OLD"], os.environ["RAFTKV_NEW"], int(sys.argv[1])
if new.endswith(".parquet"):
    import pyarrow, pyarrow.parquet as parquet
    tables = [] if old == os.devnull else [parquet.read_table(old)]
    parquet.write_table(pyarrow.concat_tables([*tables, pyarrow.table({"shard": [shard]})]), new)
else:
    os.mkdir(new) if old == os.devnull else shutil.copytree(old, new)
    Path(new, f"step-{len(os.listdir(new)):03}").write_bytes(bytes([shard]) * 100_000)
Path(f"paused-{shard}").touch()
while not Path(f"resumed-{shard}").exists():
    time.sleep(0.02)
"""


@pytest.mark.parametrize("key", ["models/clicks.parquet", "models/checkpoints"])
def test_each_input_is_added_once(make_cluster, tmp_path, key):
    parquet = pytest.importorskip("pyarrow.parquet") if key.endswith(".parquet") else None
    cluster = make_cluster().start()

    def start(*words):
        environment = raftkv_environment({"RAFTKV_ENDPOINTS": cluster.endpoints})
        return subprocess.Popen([*RAFTKV, *map(os.fspath, words)], cwd=tmp_path, env=environment)

    def run(*words):
        assert start(*words).wait(60) == 0

    def merge(shard, ttl="60"):
        options = ["--ttl", ttl, "--publish", key, "--folder", ".", "--once", f"merged/{shard}"]
        return ["lock", "a", *options, "--", sys.executable, "-c", MERGE, str(shard)]

    def published():
        with raftkv.Client(cluster.endpoints, timeout=20) as kv:
            path = tmp_path / kv.get_text(key)
        if parquet:
            return parquet.read_table(path)["shard"].to_pylist()
        return [file.read_bytes()[-1] for file in sorted(path.iterdir())]

    faults = ["leader", signal.SIGKILL, signal.SIGTERM, signal.SIGUSR1, "outage"]
    for shard, fault in enumerate(faults):
        resume = (tmp_path / f"resumed-{shard}").touch
        if fault == "outage":
            run("snapshot", "save", "backup.rkv")
        with start(*merge(shard, "4" if fault == signal.SIGKILL else "60")) as merging:
            try:
                wait_until((tmp_path / f"paused-{shard}").exists, "the merge to write", deadline_s=60)
                if isinstance(fault, signal.Signals):
                    merging.send_signal(fault)
                    assert merging.wait(60) != 0
                    assert published() == list(range(shard))
                else:
                    for node in cluster.nodes if fault == "outage" else [cluster.leader()]:
                        node.kill()
                    resume()
                    if fault == "outage":
                        holds_for(lambda: merging.poll() is None, "the merge waits", seconds=OUTAGE_S)
                    cluster.start()
                    assert merging.wait(60) == 0
            finally:
                resume()
                merging.kill()
        run(*merge(shard))
        assert published() == list(range(shard + 1))

    for node in cluster.nodes:
        node.kill()
    first = cluster.nodes[0]
    run("snapshot", "restore", "backup.rkv", "--data-dir", first.data_directory, "--name", first.name, "--replace")
    first.start()
    first.wait_ready()
    assert published() == [0, 1, 2, 3]
    for shard in (3, 4):
        run(*merge(shard))
    assert published() == [0, 1, 2, 3, 4]

    run("export", "--file", "keys.jsonl")
    cluster = make_cluster(size=1).start()
    run("import", "keys.jsonl")
    (tmp_path / "resumed-5").touch()
    for shard in (0, 4, 5):
        run(*merge(shard))
    assert published() == [0, 1, 2, 3, 4, 5]
