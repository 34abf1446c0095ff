"""The pickles of each release load in this version, and those of this version load in 0.9 and the last one.

Both directions are needed while a fleet is upgraded. The other release runs from its source in git, in a new process.
"""

import inspect
import os
import pickle
import subprocess
import sys
import typing
from functools import reduce
from importlib import import_module
from pathlib import Path

import msgpack
import pytest

import raftkv
from raftkv.former_modules import FORMER_NAMES
from tests.support.moves import move
from tests.support.public import NOT_FOR_PROGRAMS
from tests.upgrade import old_version
from tests.upgrade.installation import unpacked

from . import pickles_program
from .record_surface import running_member
from .record_values import content, values

RELEASES = {
    "0.1": old_version.FIRST_RELEASE,
    "0.2": old_version.RELEASE_0_2_0,
    "0.3": old_version.RELEASE_0_3_0,
    "0.4": old_version.RELEASE_0_4_0,
    "0.5": old_version.RELEASE_0_5_0,
    "0.6": old_version.RELEASE_0_6_0,
    "0.7": old_version.RELEASE_0_7_0,
    "0.8": old_version.RELEASE_0_8_0,
    "0.9": old_version.RELEASE_0_9_0,
    "last": old_version.LAST_RELEASE,
}
LOAD_AND_PICKLE_AGAIN = """
import pickle, sys
loaded = pickle.load(sys.stdin.buffer)
assert sys.modules["raftkv"].__file__.startswith(sys.argv[1])
pickle.dump(loaded, sys.stdout.buffer)
"""
LIST_METHODS = """
import inspect, pickle, sys, raftkv
classes = {name: cls for name, cls in inspect.getmembers(raftkv, inspect.isclass) if "raftkv" in cls.__module__}
classes.pop("FileLock", None)  # It inherits the methods of another package.
is_public = lambda name, value: name[0] != "_" and inspect.isfunction(value) and "<" not in value.__qualname__
methods = lambda cls: [name for name, value in inspect.getmembers(cls) if is_public(name, value)]
pickle.dump({name: methods(cls) for name, cls in classes.items()}, sys.stdout.buffer)
"""


def run(sources, *words, stdin=b""):
    """The result of a program that imports raftkv from `sources`, and prints one pickle."""
    # Without -S, the finder of an editable installation would supply the modules that the other release lacks.
    command = [sys.executable, "-S", "-P", *words]
    environment = {**os.environ, "PYTHONPATH": f"{sources}{os.pathsep}{Path(msgpack.__file__).parents[1]}"}
    done = subprocess.run(command, env=environment, input=stdin, capture_output=True, timeout=120)
    assert done.returncode == 0, done.stderr.decode()
    return pickle.loads(done.stdout)


def has_copied_internals(release, type_name):
    """These had no support for pickling yet. Python copied their private state, which no other release can use."""
    if release == "0.1":
        return type_name.startswith("Async")
    return release in ("0.2", "0.3") and type_name in ("Store", "AsyncStore")


@pytest.fixture(scope="module")
def endpoint():
    with running_member() as address:
        yield address


@pytest.fixture(scope="module", params=["0.9", "last"])
def sources(request, tmp_path_factory):
    """The source of a release in which this version's pickles have to load."""
    return unpacked(RELEASES[request.param], tmp_path_factory.mktemp("release"), "raftkv")


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.parametrize("release", RELEASES)
def test_the_pickles_of_a_release_load_and_can_be_used(release, endpoint, tmp_path):
    sources = unpacked(RELEASES[release], tmp_path, "raftkv")
    loaded = {}
    for type_name, fields, pickled in run(sources, pickles_program.__file__, endpoint, f"from-{release}"):
        if has_copied_internals(release, type_name):
            with pytest.raises(ImportError):
                pickle.loads(pickled)
            continue
        value = loaded[type_name] = pickle.loads(pickled)
        assert type(value).__name__ == type_name
        assert {name: getattr(value, name) for name in fields} == fields
    assert {"Job", "Holder", "Event", "Put", "Compare"} <= loaded.keys()

    with raftkv.Client(endpoint, timeout=60) as kv:
        kv.delete("k")
        assert not kv.txn().if_(loaded["Compare"]).then(loaded["Get"]).else_(loaded["Put"]).commit().succeeded
        assert kv.get("k") == b"v"
    if release not in ("0.1", "0.2"):  # A guard of 0.2 is a copy of private state too, although it loads.
        with loaded["Guarded"]._client, pytest.raises(raftkv.FencingTokenStale):  # Its lock was released.
            loaded["Guarded"].put("k", "stale")


@pytest.mark.slow
@pytest.mark.integration
def test_the_pickles_of_this_version_load_in_a_recent_release(endpoint, sources):
    made = [pickle.loads(pickled) for *_, pickled in pickles_program.pickles(endpoint, f"to-{sources.name}")]
    returned = values()
    back = run(sources, "-c", LOAD_AND_PICKLE_AGAIN, str(sources), stdin=pickle.dumps((made, returned)))
    assert {"Client", "AsyncClient", "Guarded", "Jobs", "Lock", "Store"} <= {type(value).__name__ for value in made}
    assert [*map(type, back[0])] == [*map(type, made)]
    assert content(back[1]) == content(returned)


@pytest.mark.slow
def test_a_client_that_has_followed_a_move_loads_in_a_recent_release(sources):
    with raftkv.Client("n1:1") as kv:
        for members in ("n1:1", "n2:1"):
            move(kv._kv_engine.cluster_view, members)
        pickled = pickle.dumps(kv)
    assert b"n2:1" in pickled
    with run(sources, "-c", LOAD_AND_PICKLE_AGAIN, str(sources), stdin=pickled) as back:
        assert back.endpoints == ("n1:1",)


@pytest.mark.slow
def test_references_to_the_classes_and_methods_of_a_recent_release_load_there(sources):
    """cloudpickle and dill send these with a function that uses a class, and with a bound method such as `kv.put`."""
    members = run(sources, "-c", LIST_METHODS)
    classes = [getattr(raftkv, name) for name in members]
    methods = [
        getattr(getattr(raftkv, name), method)
        for name in members
        for method in members[name]
        if method not in NOT_FOR_PROGRAMS.get(name, "").split()
    ]
    assert {raftkv.Client.put, raftkv.Jobs.submit, raftkv.AsyncLock.acquire} <= set(methods)
    references = [*classes, *methods]
    assert run(sources, "-c", LOAD_AND_PICKLE_AGAIN, str(sources), stdin=pickle.dumps(references)) == references


@pytest.mark.slow
@pytest.mark.integration
def test_a_task_that_cloudpickle_sends_runs_in_a_recent_release(endpoint, sources):
    """Ray and Dask send functions in this way."""
    import cloudpickle

    with raftkv.Client(endpoint, timeout=60) as kv:
        submit, connect = kv.jobs("sent").submit, raftkv.connect
        kv.rendezvous("sent")  # cloudpickle sends only modules that are imported.

        def task():
            with raftkv.Client(endpoint, timeout=60) as client:
                client.rendezvous("sent").set("a", "b")
                return client.jobs("sent").show(submit("x").id).state, type(connect(endpoint)).__name__

        call = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer)(), sys.stdout.buffer)"
        assert run(sources, "-c", call, stdin=cloudpickle.dumps(task)) == ("queued", "AsyncClient")


@pytest.mark.slow
@pytest.mark.parametrize(
    "former",
    ["client.threads_client Client", "client.recipes.jobs.model Job", "recipes.lock Lock"],
)
def test_a_pickle_loads_in_a_process_that_has_not_imported_raftkv(project, former):
    module, name = former.split()
    reference = f"craftkv.{module}\n{name}\n.".encode()
    assert run(project, "-c", LOAD_AND_PICKLE_AGAIN, str(project), stdin=reference) is getattr(raftkv, name)


def test_each_former_name_can_be_imported_and_no_other():
    for present, names in FORMER_NAMES.items():
        for name in (present, *names.split()):
            import_module(f"raftkv.{name}")
    with pytest.raises(ModuleNotFoundError):
        import_module("raftkv.client.recipes.jobs.never")
    assert not hasattr(import_module("raftkv.recipes.lock"), "Never")


@pytest.mark.parametrize("name", ["Client", "AsyncClient", "Job", "NewJob", "Jobs", "Holder", "stoppable"])
def test_tools_find_a_moved_class_by_the_name_of_its_module(name):
    cls = getattr(raftkv, name)
    assert reduce(getattr, cls.__module__.split(".")[1:], raftkv) is inspect.getmodule(cls)
    assert vars(inspect.getmodule(cls))[name] is cls
    assert f"class {name}" in inspect.getsource(cls)


def test_the_annotations_of_a_moved_class_can_be_resolved():
    assert typing.get_type_hints(raftkv.Job)["id"] is str


def test_the_finder_of_former_names_imports_nothing(monkeypatch):
    """Python holds its global lock of imports meanwhile, so a second thread that loads a pickle could deadlock."""
    with monkeypatch.context() as patch:
        patch.setattr("builtins.__import__", None)
        spec = raftkv._FormerModules.find_spec("raftkv.recipes.lock")
    assert spec.name == "raftkv.recipes.lock"
