"""The fixture `cli` runs a command line in this process, against the `cluster` in memory."""

from tests.contract.support import fixtures_of

globals().update(fixtures_of("cli"))
