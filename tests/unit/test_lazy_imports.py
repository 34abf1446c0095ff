"""With PYTHON_LAZY_IMPORTS=all, an import whose name is never used does not run. raftkv relies on no such import."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports need Python 3.15")]


@pytest.mark.parametrize(
    ("module", "needed"),
    [
        ("raftkv.api.base_client", "raftkv.client.process.at_exit"),
        ("raftkv.api.blocking.base_client", "raftkv.client.process.at_exit"),
        ("raftkv.integrations.celery.hooks", "raftkv.integrations.celery.alias"),
        ("raftkv.server.protocols.etcd.translate.methods", "raftkv.wire.etcd.lock_pb2"),
        ("raftkv.wire.etcd.election_pb2", "raftkv.wire.etcd.rpc_pb2"),
        ("raftkv.wire.etcd.lock_pb2", "raftkv.wire.etcd.auth_pb2"),
    ],
)
def test_a_module_loads_what_it_needs_for_its_effect(module, needed):
    program = f"import importlib, sys; importlib.import_module({module!r}); assert {needed!r} in sys.modules"
    subprocess.run([sys.executable, "-c", program], env=os.environ | {"PYTHON_LAZY_IMPORTS": "all"}, check=True)
