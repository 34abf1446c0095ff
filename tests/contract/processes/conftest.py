"""The fixtures `cluster`, `healthy`, `kv` and `start`: members and programs as real processes."""

from tests.contract.support import fixtures_of

globals().update(fixtures_of("processes"))
