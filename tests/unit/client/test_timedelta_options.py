"""The durations of a client take a timedelta."""

from datetime import timedelta

import raftkv


def test_timedeltas_as_options_of_the_client(closed_address):
    names = ("timeout", "attempt_timeout", "connection_lifetime", "idle_check_after")
    with raftkv.Client(closed_address, **dict.fromkeys(names, timedelta(seconds=3))) as kv:
        assert kv._options.timeout_s == kv._options.attempt_timeout_s == kv._options.lifetime_s == 3
