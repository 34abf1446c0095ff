"""When `pool acquire` stops its command in a pool without notice."""

from unittest.mock import Mock

from raftkv_cli.commands import pool


def test_time_limit_counts_from_the_grant(monkeypatch):
    clock = Mock(return_value=100.0)
    monkeypatch.setattr(pool, "lease_clock", clock)

    def read_slowly():
        clock.return_value += 20
        return Mock(settings={"max_run": 60, "grace": 0})

    call = Mock(arguments={"NAME": "gpus"}, options={}, seconds=lambda name, default=0: {"--grace": 10}.get(name, 0))
    call.client.pool().info = read_slowly
    limit = pool.time_limit(call, Mock())
    assert limit.notice_at == 150
    for clock.return_value, left in [(150, 9), (155, 4), (170, 0)]:
        assert limit.seconds_left() == left
