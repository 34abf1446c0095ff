"""A test that asks for `kv` runs once with each client, against members that are threads of this process."""

from tests.contract.support import fixtures_of

globals().update(fixtures_of("client"))
