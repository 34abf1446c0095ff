"""`make test-released`: the last release's tests of public behaviour, against today's product."""
