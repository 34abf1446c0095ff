"""Shell loops that increment one key by `put --if-revision` while the leader is killed."""

import subprocess

import pytest

from tests.contract.support import RAFTKV, raftkv_environment, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.long]

LOOP = r"""
until [ -e stop ]; do
    [[ $("$@" get n -o json) =~ \"value\":\ \"([0-9]+)\".*\"mod_revision\":\ ([0-9]+) ]] || continue
    next=$((BASH_REMATCH[1] + 1))
    "$@" put n $next --if-revision ${BASH_REMATCH[2]} > /dev/null
    echo $? $next >> outcomes
done
"""


def test_no_acknowledged_increment_is_lost(healthy, kv, tmp_path):
    kv.put("n", "0")
    environment = raftkv_environment({"RAFTKV_ENDPOINTS": healthy.endpoints})
    loops = [subprocess.Popen(["bash", "-c", LOOP, "-", *RAFTKV], cwd=tmp_path, env=environment) for _ in range(20)]

    def count() -> int:
        return int(kv.get("n", timeout=60))

    try:
        wait_until(lambda: count() >= 1, "the first increment", deadline_s=180)
        healthy.leader().kill()
        before = count()
        wait_until(lambda: count() >= before + 2, "increments under the new leader", deadline_s=180)
    finally:
        (tmp_path / "stop").touch()
        for loop in loops:
            loop.wait(180)
    outcomes = [line.split() for line in (tmp_path / "outcomes").read_text().splitlines()]
    acknowledged = [number for code, number in outcomes if code == "0"]
    unknown = sum(code == "5" for code, _ in outcomes)
    assert len(set(acknowledged)) == len(acknowledged) <= count() <= len(acknowledged) + unknown
    assert any(code == "1" for code, _ in outcomes), "the loops have competed"
