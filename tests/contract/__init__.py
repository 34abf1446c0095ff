"""The tests that use only public names and the command line. `make test-released` runs them against later versions.

They get their fixtures, and all else that knows internals, from support.py. tests/tidy/test_contract.py checks that.
"""
