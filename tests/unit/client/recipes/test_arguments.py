"""An argument that a call does not know is refused: a misspelt `timeout` must not become a call that waits for ever."""

import inspect
import re
from types import SimpleNamespace

import pytest

import raftkv
from raftkv.api.blocking.base_client import Recipes
from raftkv.client.recipes.base.adapter import Blocking

TWINS = {name.removeprefix("Async") for name in dir(raftkv) if re.match("Async[A-Z]", name)}
RECIPES = [getattr(raftkv, prefix + name) for name in TWINS for prefix in ("Async", "")]


def public(cls):
    bases = reversed(cls.__mro__[:-1])
    return {name: member for base in bases for name, member in vars(base).items() if not name.startswith("_")}


def takes_any_keyword(method):
    """Whether the method or its decorator has `**`. For all others, Python itself refuses an unknown keyword."""
    parameters = inspect.signature(method, follow_wrapped=False).parameters.values()
    return any(each.kind is each.VAR_KEYWORD for each in parameters)


CALLS = [
    pytest.param(cls, name, id=f"{cls.__name__}.{name}")
    for cls in (raftkv.Txn, *sorted(RECIPES, key=str))
    for name, member in public(cls).items()
    if callable(member) and takes_any_keyword(member) and (name, cls.__name__.removeprefix("Async")) != ("set", "Pool")
]
"""The cluster checks the settings of a pool."""


def test_all_recipes_are_tested():
    kv = raftkv.Client("a:1")
    made = {"semaphore": (1,), "double_barrier": (1,), "rendezvous": (1,)}
    recipes = [name for name in vars(Recipes) if not name.startswith("_")]
    assert {type(getattr(kv, name)("x", *made.get(name, ()))) for name in recipes} <= {*RECIPES}
    assert CALLS


@pytest.mark.parametrize(("cls", "name"), CALLS)
def test_an_unknown_argument_is_refused(cls, name):
    method = getattr(cls, name)
    required = [
        "x"
        for each in list(inspect.signature(method).parameters.values())[1:]
        if each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD
    ]
    made = None if inspect.isabstract(cls) else object.__new__(cls)
    if "timeout" in inspect.signature(method).parameters and made is not None:
        recipe = made._async = SimpleNamespace() if isinstance(made, Blocking) else made
        recipe._timeout = None
    with pytest.raises(TypeError, match="tiemout"):
        method(made, *required, tiemout=1)


@pytest.mark.parametrize("cls", [raftkv.Client, raftkv.AsyncClient, raftkv.connect])
@pytest.mark.parametrize("endpoints", ["a:1", "etcd://a:1"])
def test_a_client_is_not_made_with_an_unknown_option(cls, endpoints):
    with pytest.raises(TypeError, match="tiemout"):
        cls(endpoints, tiemout=1)


@pytest.mark.parametrize("name", [name for name in vars(Recipes) if not name.startswith("_")])
@pytest.mark.parametrize("cls", [raftkv.Client, raftkv.AsyncClient])
def test_a_recipe_is_not_made_with_an_unknown_option(cls, name):
    with pytest.raises(TypeError, match="tiemout"):
        getattr(cls("a:1"), name)("x", 1, tiemout=1)
