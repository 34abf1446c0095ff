"""More on the subject of test_pickling.py of tests/contract: the tests that need internals."""

from raftkv.api.blocking.base_client import Recipes
from tests.contract.recipes.arguments import MADE


def test_every_recipe_is_tested():
    assert set(MADE) == {name for name in vars(Recipes) if not name.startswith("_")}
