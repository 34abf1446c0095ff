"""The causes for which a request to a pool waits are codes that released members send and released clients compare."""

from raftkv.wire import pools


def test_wait_causes_keep_their_released_codes() -> None:
    assert pools.FITS == "granted now"
    assert pools.TOO_LARGE == "larger than the pool"
    assert pools.BELOW_THRESHOLD == "below the threshold"
    assert pools.OVER_QUOTA == "over the quota of its tenant"
    assert pools.BEHIND_OWN == "behind an earlier request of its tenant"
    assert pools.HEAD == "first in line, does not fit yet"
    assert pools.BEHIND == "behind another one"
