"""`raftkv get` answers in under 100 ms, so the blocking client may not import what takes long."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

import raftkv
import raftkv.errors

HEAVY = [
    "asyncio",
    "aiohttp",
    "lmdb",
    "uvloop",
    "rich",
    "argparse",
    "prometheus_client",
    "dataclasses",
    "inspect",
    "logging",
    "ssl",
    "random",
    "traceback",
    "pathlib",
    "tempfile",
    "subprocess",
    "concurrent",
    "hashlib",
    "json",
    "unicodedata",
    "grpc",
    "google",
    "raftkv.common.limits",
    "raftkv.server.raft",
    "raftkv.client.aio",
]


def loaded_by(code: str) -> set[str]:
    # Without site: an editable install brings a path finder of its own, whose imports are not ours.
    program = f"""
import sys
sys.path[:] = {sys.path!r}
{code}
print(*sorted(sys.modules))
"""
    ran = subprocess.run([sys.executable, "-S", "-c", program], capture_output=True, text=True, check=True, timeout=60)
    return set(ran.stdout.split())


def test_our_heavy_modules_exist():
    """Under a name that has changed, a module would never be found among those that are loaded."""
    assert all(find_spec(name).origin for name in HEAVY if name.startswith("raftkv."))


def test_the_package_alone_imports_almost_nothing():
    modules = loaded_by("import raftkv")
    assert modules.isdisjoint(HEAVY), modules & set(HEAVY)
    assert not [name for name in modules if name.startswith("raftkv.")]
    assert modules.isdisjoint({"msgpack", "typing"})


@pytest.mark.slow
def test_the_blocking_client_imports_neither_asyncio_nor_the_server():
    modules = loaded_by("import raftkv; raftkv.Client('127.0.0.1:1').close()")
    assert "raftkv.client.threads.dispatcher" in modules
    assert modules.isdisjoint(HEAVY), modules & set(HEAVY)


@pytest.mark.slow
def test_connecting_imports_nothing_heavy(closed_address):
    address = closed_address.replace("127.0.0.1", "localhost")  # a name, which has to be resolved
    modules = loaded_by(
        f"""
import functools, socket, raftkv
# The test holds the port of this family only.
socket.getaddrinfo = functools.partial(socket.getaddrinfo, family=socket.AF_INET)
with raftkv.Client({address!r}, timeout=0.05) as kv:
    try:
        kv.get('k')
    except raftkv.RaftKVError as error:
        assert error.code == 'unreachable', error
"""
    )
    assert modules.isdisjoint(HEAVY), modules & set(HEAVY)


@pytest.mark.slow
def test_the_asyncio_client_needs_no_extra():
    modules = loaded_by("import raftkv; raftkv.connect")
    assert modules.isdisjoint({"aiohttp", "lmdb", "uvloop", "rich", "raftkv.server.raft"})


@pytest.mark.slow
@pytest.mark.parametrize(
    "verb",
    [["proxy", "--run-id", "x"], ["lighthouse", "--job", "x", "--min-replicas", "1"]],
    ids=lambda verb: verb[0],
)
def test_commands_for_pytorch_do_not_import_torch(tmp_path, closed_address, verb):
    (tmp_path / "torch.py").write_text("raise SystemExit('torch was imported')")
    words = [f"torch-{verb[0]}", *verb[1:], "--endpoints", closed_address, "--timeout", "0.1"]
    modules = loaded_by(f"sys.path.insert(0, {str(tmp_path)!r}); from raftkv_cli.main import main; main({words!r})")
    assert f"raftkv.torch.{verb[0]}" in modules


@pytest.mark.slow
def test_the_package_has_each_name_that_a_program_uses():
    """Also every error, and the classes of what the client returns, for type hints and `except`."""
    for name in (*raftkv.__all__, *dir(raftkv)):
        getattr(raftkv, name)
    loaded_by("import raftkv; assert {*raftkv.__all__} <= {*dir(raftkv)}")
    for cls in raftkv.errors.all_codes().values():
        assert getattr(raftkv, cls.__name__) is cls
    for client in (raftkv.Client("a:1"), raftkv.AsyncClient("a:1")):
        for recipe in (client.lock("x"), client.jobs("x"), client.pool("x"), client.queue("x")):
            assert getattr(raftkv, type(recipe).__name__) is type(recipe)
    with pytest.raises(AttributeError, match="'Mapping'"):
        raftkv.Mapping  # noqa: B018


@pytest.mark.slow
def test_the_common_verbs_import_nothing_heavy(closed_address):
    modules = loaded_by(
        f"""
import raftkv_cli.commands.delete, raftkv_cli.commands.txn
from raftkv_cli.main import main
for words in (["get", "k"], ["put", "k", "v"]):
    main([*words, "--endpoints", {closed_address!r}, "--timeout", "0.1"])
"""
    )
    assert modules.isdisjoint(HEAVY), modules & set(HEAVY)


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="`typing` compiles a forward reference only when it is used")
def test_get_compiles_no_forward_reference(closed_address):
    """`typing` compiles the text in `Iterator["Name"]`, and the first such call of a process takes a millisecond."""
    loaded_by(
        f"""
import typing
typing.ForwardRef.__init__ = None  # Quote the whole annotation, or use the classes of collections.abc.
from raftkv_cli.main import main
assert main(["get", "k", "--endpoints", {closed_address!r}, "--timeout", "0.1"]) == 4
"""
    )


@pytest.mark.slow
def test_the_table_of_verbs_imports_no_verb():
    assert not [name for name in loaded_by("import raftkv_cli.main") if name.startswith("raftkv_cli.commands.")]
