"""Both clients have the same options. The methods of the blocking client are generated."""

import inspect

import raftkv
from raftkv import AsyncClient, Client


def test_the_options_are_the_same():
    asynchronous = inspect.signature(AsyncClient).parameters
    blocking = dict(inspect.signature(Client).parameters)
    del blocking["connections_max"]  # the asyncio client multiplexes
    defaults = {name: parameter.default for name, parameter in asynchronous.items() if name != "client_name"}
    assert defaults == {name: parameter.default for name, parameter in blocking.items() if name != "client_name"}
    assert inspect.signature(raftkv.connect).parameters == asynchronous
