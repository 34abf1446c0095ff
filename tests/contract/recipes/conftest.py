"""The fixtures `cluster`, `kv` and `jobs`: the cluster in memory of raftkv.testing, in virtual time."""

from tests.contract.support import fixtures_of

globals().update(fixtures_of("recipes"))
