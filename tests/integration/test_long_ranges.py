"""Real members learn from each other which long ranges clients list."""

import pytest

from raftkv.server.api.reports import LONG_RANGE_KEYS
from raftkv.wire import builders
from raftkv.wire.commands import OK, SORT_ASCEND, SORT_CREATE
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.long]


def test_all_members_get_ready_to_list_a_long_range_also_after_a_restart(real_cluster):
    with real_cluster.leader().connect(timeout_s=20) as connection:
        for name, count in ((b"short", 500), (b"long", LONG_RANGE_KEYS)):
            for first in range(0, count, 500):
                puts = [builders.put(b"%s/%d" % (name, number), b"") for number in range(first, first + 500)]
                assert all(connection.answer(request_id)[0] == OK for request_id in connection.send(*puts))
            oldest = builders.range_(name + b"/", name + b"0", limit=1, sort_order=SORT_ASCEND, sort_target=SORT_CREATE)
            assert connection.call(oldest)[0] == OK
    line = f"ready to list the {LONG_RANGE_KEYS} keys from b'long/' on"
    stays, restarts = real_cluster.followers()
    stays.daemon.wait_logged(line, deadline_s=40)
    assert "short/" not in stays.daemon.log_text()
    restarts.terminate()
    before = restarts.daemon.log_text()
    real_cluster.start()
    wait_until(
        lambda: line in restarts.daemon.log_text().removeprefix(before), "a restarted one to read it", deadline_s=40
    )
