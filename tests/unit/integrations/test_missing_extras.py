"""The adapters of programs that `make test` does not install say which extra they need."""

import sys
from importlib import import_module

import pytest

from raftkv.errors import MissingExtra


@pytest.mark.parametrize("name", ["airflow", "prefect", "dagster"])
def test_the_error_names_the_extra(name, monkeypatch):
    monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(MissingExtra, match=rf"pip install '\.\[{name}\]'"):
        import_module(f"raftkv.integrations.{name}")
