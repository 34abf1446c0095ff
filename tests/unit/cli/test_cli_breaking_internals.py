"""More on the subject of test_cli_breaking.py of tests/contract: the tests that need internals."""

from raftkv_cli.holds import breaking


def test_the_queue_tells_people_the_command(cli, recording_cluster, monkeypatch):
    with recording_cluster.kv.semaphore("my gpus", 2) as share:
        assert cli("semaphore", "my gpus", "--queue").stderr == ""
        monkeypatch.setattr(breaking, "is_interactive", lambda: True)
        assert f"`raftkv semaphore 'my gpus' --break {share.token}`" in cli("semaphore", "my gpus", "--queue").stderr
