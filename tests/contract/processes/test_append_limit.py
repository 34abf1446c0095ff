"""`append` keeps a value within the default limit, although clients of etcd may write more."""

import pytest

from raftkv.errors import ValueTooLarge
from tests.contract.support import MIB

pytestmark = pytest.mark.integration


def test_append_fills_a_value_to_its_limit_and_no_further(kv):
    kv.put("appended", bytes(MIB - 1))
    with kv.lock("appending") as lock:
        for writer in (kv, lock.guard()):
            with pytest.raises(ValueTooLarge, match=f"more than {MIB} bytes"):
                writer.append("appended", "ab")
        assert lock.guard().append("appended", "a") == MIB
    kv.delete("appended")
