"""The names and arguments of redis-py and python-etcd3 get true advice, and do not become aliases."""

import asyncio
import collections.abc
import copy
import inspect
import math
import os
import pickle
import pydoc
import subprocess
import sys
from unittest import mock

import pytest

import raftkv
from raftkv.common.other_clients import ADVICE
from tests.support.advised_code import ALL_CODE, NEEDS_MEMBERS, result_of, run_advised
from tests.support.cases import first_quick
from tests.support.replay import PROJECT

CLIENTS = pytest.mark.parametrize("cls", [raftkv.Client, raftkv.AsyncClient])
GUESSES = {
    "raftkv.Redis()": (AttributeError, 'Client("HOST:PORT")'),
    "raftkv.from_url('redis://a')": (AttributeError, 'Client("HOST:PORT")'),
    "raftkv.Client(host='a', port=1)": (TypeError, 'Client("HOST:PORT")'),
    "raftkv.connect('a', 1)": (TypeError, 'connect("HOST:PORT")'),
    "kv.set('a', 'SECRET')": (AttributeError, "kv.put("),
    "kv.watch_prefix('a')": (AttributeError, "watch(prefix="),
    "kv.put('a', 'SECRET', ex=3)": (TypeError, "ttl="),
    "kv.put('a', 'SECRET', ex=3, nx=True)": (TypeError, "put_if_absent"),
    "kv.delete('a', 'b')": (TypeError, "delete_prefix"),
    "raftkv.client(host='a', port=1)": (TypeError, "HOST:PORT"),
    "kv['a']": (TypeError, "kv.get(key)"),
    "kv['a'] = 'SECRET'": (TypeError, "kv.put("),
    "del kv['a']": (TypeError, "kv.delete("),
    "kv.lock('a', blocking_timeout=3)": (TypeError, "timeout=seconds"),
    "kv.lock('a').acquire(blocking_timeout=3)": (TypeError, "acquire(timeout="),
    "kv.lock('a').is_acquired()": (AttributeError, "lock.held"),
    "kv.lease(3).refresh()": (AttributeError, "lease_keep_alive_once"),
    "kv.txn().execute()": (AttributeError, "commit()"),
}


@pytest.fixture(params=["blocking", "asyncio"])
async def kv(request, raftkv_cluster):
    client = raftkv.Client() if request.param == "blocking" else raftkv.connect()
    yield client
    await result_of(client.close())


@pytest.mark.parametrize("guess", GUESSES)
async def test_a_guess_raises_at_once_with_advice(kv, guess):
    kind, advice = GUESSES[guess]
    with pytest.raises(kind) as caught:
        exec(guess, {"raftkv": raftkv, "kv": kv})
    assert type(caught.value) is kind and advice in str(caught.value)
    assert "SECRET" not in str(caught.value) and "Did you mean" not in str(caught.value)


async def test_each_name_in_the_table_is_wrong_and_gets_its_advice(kv):
    lease = await result_of(kv.lease_grant(60))
    objects = {"module": raftkv, "client": kv, "lock": kv.lock("a"), "kept lease": kv.lease(60), "txn": kv.txn()}
    objects |= {"granted lease": lease, "lease info": await result_of(kv.lease_ttl(lease)), "watch": kv.watch("a")}
    owners = {"acquire()": objects["lock"]}
    for subject, table in ADVICE.items():
        for name, text in ((name, text) for names, text in table.items() for name in names.split()):
            if subject.endswith("()"):
                method = getattr(owners.get(subject, kv), subject[:-2])
                assert name not in inspect.signature(method).parameters
                with pytest.raises(TypeError) as caught:
                    method(*"abcdef") if name == "*" else method(**{name: 1})
            elif name.startswith("__") or (subject, name) == ("module", "client"):  # other tests have these
                continue
            else:
                assert name not in dir(objects[subject]) and getattr(objects[subject], name, 7) == 7
                with pytest.raises(AttributeError) as caught:
                    getattr(objects[subject], name)
                assert caught.value.name == name
            assert str(caught.value).endswith(text), (subject, name)


@pytest.mark.parametrize("code", first_quick([code for code in ALL_CODE if code not in NEEDS_MEMBERS]))
async def test_the_advised_code_runs(kv, code):
    if code.startswith("async with"):
        code = code.removeprefix("async ")
    await run_advised(kv, code)


@pytest.mark.parametrize(
    ("part", "check"),
    [
        ("kv.get(key) is not None", lambda result, data: result is True),
        ("prev_kv=True).prev_kv", lambda result, data: (result.value, data) == (b"1", {b"p/k": b"2"})),
        ("kv.put_if_absent(key", lambda result, data: (result, data) == (False, {b"p/k": b"1"})),
        ("kv.compare_and_set(", lambda result, data: (result, data) == (True, {b"p/k": b"2"})),
        ("raftkv.exists(key)", lambda result, data: data == {b"p/k": b"2"}),
        ("raftkv.missing", lambda result, data: data == {b"p/k": b"1", b"p/m": b"3"}),
        ("raftkv.Get(key), raftkv.Delete", lambda result, data: result.responses[0].kvs[0].value == b"1" and not data),
        ("map(raftkv.Delete", lambda result, data: not data),
        ("pair.key for pair", lambda result, data: result == [b"p/k"]),
        ("kv.increment(key, -1)", lambda result, data: result == 0),
        ("kv.get_ttl(key)", lambda result, data: result == math.inf),
        ("lock.held", lambda result, data: result is True),
    ],
)
async def test_the_advised_code_does_what_was_meant(kv, part, check):
    result = await run_advised(kv, min((code for code in ALL_CODE if part in code), key=len))
    assert check(result, {pair.key: pair.value for pair in await result_of(kv.get_prefix("p/"))})


async def test_other_errors_keep_their_messages(kv):
    with pytest.raises(AttributeError, match=r"^'\w+' object has no attribute 'gte'$") as caught:
        kv.gte  # noqa: B018
    assert (caught.value.name, caught.value.obj) == ("gte", kv)  # from these, Python suggests `get`
    with pytest.raises(TypeError, match=r"argument 'colour'$"):
        kv.put("a", "b", colour=1)
    with pytest.raises(TypeError, match=r"not int$"):
        await result_of(kv.put("a", 1))


@CLIENTS
def test_introspection_finds_no_alias(cls):
    kv = cls("a:1")
    kinds = {*collections.abc.__all__} - {"ByteString"}  # it is deprecated
    assert [name for name in kinds if isinstance(kv, getattr(collections.abc, name))] == ["Hashable"]
    with pytest.raises(TypeError, match="not iterable"):
        iter(kv)
    assert copy.copy(kv).endpoints == copy.deepcopy(kv).endpoints == pickle.loads(pickle.dumps(kv)).endpoints
    assert "endpoints" in inspect.signature(cls.__init__).parameters
    assert [*inspect.signature(kv.put).parameters][:3] == ["key", "value", "lease"]
    assert "Set a key to a value" in pydoc.render_doc(kv.put)
    is_async = cls is raftkv.AsyncClient
    assert inspect.iscoroutinefunction(kv.put) == inspect.iscoroutinefunction(cls.delete) == is_async
    assert not inspect.iscoroutinefunction(kv.lock)


@CLIENTS
@pytest.mark.slow
def test_a_mock_refuses_the_guesses(cls):
    fake = mock.create_autospec(cls, instance=True)
    assert not hasattr(fake, "set")
    with pytest.raises(TypeError):
        fake.put("a", "b", ex=3)
    result = fake.put("a", "b")
    if cls is raftkv.AsyncClient:
        asyncio.run(result)


@CLIENTS
def test_subclasses_keep_their_own_names(cls):
    class Mixin:
        def __getattr__(self, name):
            return f"mixed {name}"

        def __getitem__(self, key):
            return f"item {key}"

        def __iter__(self):
            return iter("ab")

    class Own(cls):
        def set(self):
            return "own"

        @property
        def keys(self):
            return self.not_there

        def __getattribute__(self, name):
            if name == "delete":
                raise AttributeError("hidden")
            return super().__getattribute__(name)

    for bases in ((cls, Mixin), (Mixin, cls)):
        mixed = type("Mixed", bases, {})("a:1")
        assert (mixed.set, mixed["a"], [*mixed], "a" in mixed) == ("mixed set", "item a", ["a", "b"], True)
    own = Own("a:1")
    assert own.set() == "own" and not hasattr(own, "delete")
    with pytest.raises(AttributeError, match=r"'not_there'$"):
        own.keys  # noqa: B018


def python(program):
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize(("guess", "advice"), [("client()", "HOST:PORT"), ("Client('a:1').set", "kv.put(")])
def test_the_interpreter_adds_no_suggestion_of_its_own(guess, advice):
    last_line = python(f"import raftkv; raftkv.{guess}").stderr.splitlines()[-1]
    assert last_line.startswith("AttributeError") and advice in last_line and "Did you mean" not in last_line


@pytest.mark.slow
def test_cloudpickle_sends_code_that_has_the_names_raftkv_and_client():
    """Ray, Dask and joblib send code in this way."""
    cloudpickle = pytest.importorskip("cloudpickle")

    class Actor:
        def __init__(self):
            self.client = raftkv.Client("a:1")

    Actor()
    load = "import pickle, sys; print(*pickle.load(sys.stdin.buffer)().client.endpoints)"
    assert subprocess.check_output([sys.executable, "-c", load], input=cloudpickle.dumps(Actor), timeout=60) == b"a:1\n"


@pytest.mark.slow
def test_the_mock_of_a_guard_can_be_awaited_before_any_client_is_loaded():
    made = "mock.create_autospec(raftkv.AsyncGuarded, instance=True).put('a', 'b')"
    assert python(f"import asyncio, raftkv; from unittest import mock; asyncio.run({made})").returncode == 0


@pytest.mark.slow
def test_a_correct_program_does_not_load_the_advice():
    program = "import raftkv, sys; raftkv.Client('a:1').lock('a'); print('raftkv.common.other_clients' in sys.modules)"
    assert python(program).stdout == "False\n"


@pytest.mark.slow
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_type_checkers_reject_each_guess(tmp_path, checker):
    pytest.importorskip(checker, reason=f"{checker} is not installed")
    lines = ["import raftkv"]
    for cls in ("Client", "AsyncClient"):
        lines += [f"def use_{cls}(kv: raftkv.{cls}) -> None:", *(f"    {guess}" for guess in GUESSES)]
    (tmp_path / "program.py").write_text("\n".join(lines))
    options = ["--follow-imports=silent"] if checker == "mypy" else []
    words = [sys.executable, "-m", checker, *options, str(tmp_path / "program.py")]
    paths = dict.fromkeys(("MYPYPATH", "PYTHONPATH"), str(PROJECT))
    found = subprocess.run(words, capture_output=True, text=True, env=os.environ | paths).stdout.splitlines()
    for number, line in enumerate(lines, 1):
        is_rejected = any(f"program.py:{number}:" in each and "error" in each for each in found)
        assert is_rejected == line.startswith(" "), line
