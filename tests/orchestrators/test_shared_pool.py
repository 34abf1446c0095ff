"""The examples of docs/integrations.md, word for word: five programs share the pool `gpu`."""

import re
import sys
from contextlib import closing

import pytest

from .programs import PAGE, Program, example, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.long]


def test_the_documented_examples_run_in_the_order_of_their_weights(
    airflow, prefect, dagster, session_cluster, kv, tmp_path
):
    with closing(Program(session_cluster, tmp_path)) as here:
        (tmp_path / "backup.sh").write_text("#!/bin/sh\nuntil test -e finished; do sleep 1; done\n")
        (tmp_path / "backup.sh").chmod(0o755)
        shell = here.start("sh", "-ec", example("raftkv pool create gpu"))
        wait_until(lambda: kv.get("raftkv.pools/g/backup"), "the shell command", shell.log_text)

        shop = example("Celery(", PAGE.with_name("celery.md")).replace("127.0.0.1:2379", session_cluster.endpoints)
        (tmp_path / "shop.py").write_text(shop + example("def embed"))
        here.start("celery", "-A", "shop", "worker", "-c", "1")
        embed = here.start(sys.executable, "-c", "import shop; print(shop.embed.delay().get(timeout=500))")
        (tmp_path / "features.py").write_text(example("'.[dagster]'"))
        features = dagster.start("dagster", "asset", "materialize", "-f", tmp_path / "features.py", "--select", "*")
        (tmp_path / "evaluate.py").write_text(example("'.[prefect]'"))
        evaluate = prefect.start("python", tmp_path / "evaluate.py")
        nightly = airflow.trigger("nightly", "documented")
        pool = kv.pool("gpu")
        wait_until(lambda: pool.info().waiting == 4, "four requests", pool.queue)

        ids = [row.id for row in pool.queue()]
        assert [each.partition("/")[0] for each in ids] == ["backup", "airflow", "prefect", ids[3], "dagster"]
        shown = here.run("raftkv", "pool", "queue", "gpu") + here.run("raftkv", "pool", "explain", ids[2])
        print(shown)
        documented = re.search(r"```console\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
        assert shape(shown) == shape(re.sub(r"^\$.*\n", "", documented, flags=re.MULTILINE))

        with kv.watch(prefix="raftkv.pools/g/", only="put") as grants:
            (tmp_path / "finished").touch()
            nightly.wait("success", "success")
            tokens = {}
            for event in grants:
                tokens[event.key.decode().removeprefix("raftkv.pools/g/")] = event.revision
                if tokens.keys() >= set(ids[1:]):
                    break
        assert [each for each in tokens if each in ids] == ids[1:]
        assert nightly.result("train") == tokens[ids[1]]
        assert str(tokens[ids[2]]) in prefect.output(evaluate).splitlines()
        assert str(tokens[ids[3]]) in here.output(embed).splitlines()
        dagster.output(features)
        here.output(shell)
        assert pool.queue() == []


def shape(output):
    """Its words, without numbers and ids."""
    return [word for word in output.split() if not re.search(r"[\d/]", word)]
