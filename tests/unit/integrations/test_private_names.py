"""An adapter refuses to load beside a release that lacks a private name on which it relies."""

import pkgutil
import runpy

import pytest

from raftkv.errors import MissingExtra


@pytest.mark.filterwarnings("ignore:.*found in sys.modules:RuntimeWarning")
@pytest.mark.parametrize(
    ("adapter", "name"),
    [
        ("filelock", "filelock.BaseFileLock._check_give_up"),
        ("celery.hooks", "kombu.connection.Connection._init_params"),
        ("celery.backend", "celery.backends.base.BaseKeyValueStoreBackend._save_group"),
        ("celery.starts", "celery.worker.request.Request.execute_using_pool"),
    ],
)
def test_a_missing_name_is_an_error(monkeypatch, adapter, name):
    if name.endswith("execute_using_pool"):
        monkeypatch.setattr(name, lambda request, pool: pool.apply_async(on_accept=request.on_accepted))
        lacking = "accept_callback"
    else:
        owner, _, lacking = name.rpartition(".")
        for cls in pkgutil.resolve_name(owner).__mro__:
            if lacking in vars(cls):
                monkeypatch.delattr(cls, lacking)
    with pytest.raises(MissingExtra, match=rf"does not work with \w+ [\d.]+, which has no {lacking}: install"):
        runpy.run_module(f"raftkv.integrations.{adapter}")
