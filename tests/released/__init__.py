"""`make test-released`: the last release's manual and examples, against today's product."""
