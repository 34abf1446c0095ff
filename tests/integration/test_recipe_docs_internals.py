"""More on the subject of test_recipe_docs.py of tests/contract: the tests that need internals."""

import pytest

from raftkv.api.blocking.base_client import Recipes
from tests.contract.processes.recipe_snippets import SNIPPETS

pytestmark = pytest.mark.integration


def test_every_recipe_has_a_snippet():
    recipes = {name for name in vars(Recipes) if not name.startswith("_")} - {"follow"}  # in docs/client.md
    assert [name for name in sorted(recipes) if f"kv.{name}(" not in "".join(SNIPPETS.values())] == []
