"""Programs, scripts and clients written against a released version keep working: nothing that a recording names may be
gone or changed.

Each surface-X.Y.json is what a release offers, made by record_surface.py, whose header says how to record the next one.
Additions are allowed, and so is another name for a class or a function that is reached as before. When this test fails,
keep the old name or argument beside the new one. Recordings are not edited to make it pass: only a result that was
wrong may change, and CORRECTED says why.
"""

import ast
import builtins
import collections.abc
import importlib
import itertools
import json
import os
import re
import subprocess
import sys
from collections import deque
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest

from .record_surface import Library, all_members, form_of

pytestmark = pytest.mark.compiled

HERE = Path(__file__).parent
RECORDINGS = sorted(HERE.glob("surface-*.json"))

CORRECTED = {
    r"raftkv\.RangeResult\.__len__ is gone": "it only raised TypeError, also in a pattern; that of tuple is back",
    r'requests / .*take\("k"': (
        "a take reads first: the answer with a value of 1 MiB could not be repeated, and its key was lost"
    ),
    r"served / keys / .+/(bell|[dpt]/[^/]+|[sw]/.+) / value is gone": (
        "these keys were empty, so the upkeep could not tell them from those of other programs; "
        "no release reads their values"
    ),
    r"served / keys / .+/k/\d+ is gone": (
        "its value named a lease that could be another user's; older clients still write their own"
    ),
    r"served / keys / [^/]+/[af]/[^/]+ is gone": (
        "a failed attempt counted against its machine although the job had not succeeded elsewhere"
    ),
    r'requests / pool\("p"\)\.(create|set)\(': (
        "the older commands replace all quotas when one is set; the client still sends them to older members"
    ),
    r"served / keys / celery/beat/leader/\*w is gone": (
        "one lock made all applications share one beat; a leader holds it as a reader, which still excludes older beats"
    ),
    r"settings / limits\.pool_requests_max is '20000'": "1,500 requests were too few for a cluster of several teams",
}
"""Differences from a recording that correct a fault, each with its reason. tests/upgrade shows that old clients work
beside them.
"""

NOT_A_CONSTRUCTOR = "(*args, **options)"
"""surface-0.4.json has this for AsyncFollow. It is the signature of a `__new__` that only keeps the arguments for
pickling, so it says nothing about the calls that worked.
"""


def uncorrected(problems):
    return [problem for problem in problems if not any(re.match(pattern, problem) for pattern in CORRECTED)]


def recorded(path):
    return json.loads(path.read_text())


@cache
def current(part):
    """The same of this checkout.

    In a process of its own, because the script replaces torch, the environment and child processes.
    """
    command = [sys.executable, str(HERE / "record_surface.py"), *map(str, RECORDINGS), "--part", part]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
def test_the_library_of_each_release_is_kept(path):
    problems = uncorrected(LibraryComparison(recorded(path)["library"], current("library")["library"]).problems())
    assert not problems, "\n" + "\n".join(problems)


@pytest.mark.slow
@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
def test_the_command_line_settings_and_requests_of_each_release_are_kept(path):
    old, new, problems = recorded(path), current("rest"), []
    for section in sorted(old.keys() - {"release", "library", "served"}):
        problems += uncorrected(differences(old[section], new[section], section))
    assert not problems, "\n" + "\n".join(problems)


@pytest.mark.integration
@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
def test_a_member_serves_what_it_served(path):
    problems = uncorrected(differences(recorded(path)["served"], current("served")["served"], "served"))
    assert not problems, "\n" + "\n".join(problems)


@pytest.mark.parametrize("key", ["fleet/t/reports", "fleet/p/reports", "fleet/d/pauses", "fleet/k/3648/raftkv.lease"])
@pytest.mark.parametrize("value", [b"1a90d6c2f394cbf6", b"8164032957710348"])
def test_the_form_of_a_timer_does_not_depend_on_its_random_value(key, value):
    assert form_of(key, SimpleNamespace(value=value, lease=7)) == {"leased": True}


@pytest.mark.parametrize(
    ("key", "value"),
    [("fleet/t/reports", ""), ("fleet/t/reports", "7000"), ("fleet/q/1000000000/1/reports", "8164032957710348")],
)
def test_the_form_of_a_key_includes_a_value_that_is_not_random(key, value):
    assert form_of(key, SimpleNamespace(value=value.encode(), lease=7)) == {"leased": True, "value": value}


# Comparing the library.


@cache
def parsed(text):
    """A type, or a signature: then as the function that has it."""
    if text.startswith("("):
        return ast.parse(f"def function{text}: ...").body[0]
    return ast.parse(text, mode="eval").body


def alternatives(hint):
    return [*alternatives(hint.left), *alternatives(hint.right)] if isinstance(hint, ast.BinOp) else [hint]


def name_of(hint):
    return ast.unparse(hint.value if isinstance(hint, ast.Subscript) else hint)


def inner(hint):
    if not isinstance(hint, ast.Subscript):
        return []
    return hint.slice.elts if isinstance(hint.slice, ast.Tuple) else [hint.slice]


def is_a(name, other):
    """Whether a program that expects `other` can use `name`: a list is a Sequence, an int does for a float."""
    if name == other or (name, other) == ("int", "float"):
        return True
    found = [getattr(builtins, each, getattr(collections.abc, each, None)) for each in (name, other)]
    return all(isinstance(each, type) for each in found) and issubclass(*found)


class LibraryComparison:
    """Follows imports, members and the results of calls, as a program does.

    The names of classes that programs do not import do not count.
    """

    def __init__(self, old, new):
        self._old, self._new = old, new
        self._problems = []
        self._pairs = deque()  # (shortest path, type before, type now)
        self._seen = set()

    def problems(self):
        for path, text in self._old["paths"].items():
            if path in self._new["paths"]:
                self._value(path, text, self._new["paths"][path])
            else:
                self._problems.append(f"{path} is gone")
        while self._pairs:
            self._type(*self._pairs.popleft())
        return self._problems

    def _value(self, where, old, new):
        """Something that is imported, or a member."""
        if old.startswith("class "):
            if new.startswith("class "):
                self._class(where, old.removeprefix("class "), new.removeprefix("class "))
            else:
                self._problems.append(f"{where} is no class any more")
        elif old.startswith("("):
            if new.startswith("class "):
                key = new.removeprefix("class ")
                new = f"{self._new['types'][key].get('new', '()')} -> {key}"
            if new.startswith("("):
                self._call(where, parsed(old), parsed(new))
            else:
                self._problems.append(f"{where} cannot be called any more")
        elif old.startswith("= "):
            if new != old:
                self._problems.append(f"{where} {new}, it was {old[2:]}")
        elif new.startswith("("):
            self._problems.append(f"{where} is a method now, it was an attribute")
        elif old != "module":
            new = type(ast.literal_eval(new[2:])).__name__ if new.startswith("= ") else new
            self._gives(where, parsed(old), parsed(new))

    def _class(self, where, old, new):
        self._follow(where, old, new)
        if self._old["types"][old].get("new", NOT_A_CONSTRUCTOR) != NOT_A_CONSTRUCTOR:
            self._call(where, parsed(self._old["types"][old]["new"]), parsed(self._new["types"][new].get("new", "()")))

    def _follow(self, where, old, new):
        if (old, new) not in self._seen:
            self._seen.add((old, new))
            self._pairs.append((where, old, new))

    def _type(self, where, old, new):
        members = all_members(self._new["types"], new)
        for name, text in all_members(self._old["types"], old).items():
            if name in members:
                self._value(f"{where}.{name}", text, members[name])
            else:
                self._problems.append(f"{where}.{name} is gone")
        bases = {new, *self._new["types"][new]["bases"].split()}
        for base in self._old["types"][old]["bases"].split():
            if self._renamed(base) not in bases:
                self._problems.append(f"{where} is no {base} any more")
        before = self._old["types"][old].get("unpacks", "").split()
        now = self._new["types"][new].get("unpacks", "").split()
        if before and (
            len(now) != len(before) or any(a != b and b in before for a, b in zip(before, now, strict=True))
        ):
            self._problems.append(f"{where} unpacks into {', '.join(now)}, not into {', '.join(before)}")

    def _renamed(self, base):
        """What the new version calls a class that programs import."""
        paths = [path for path, text in self._old["paths"].items() if text == f"class {base}"]
        return self._new["paths"].get(paths[0], "").removeprefix("class ") if paths else base

    def _call(self, where, old, new):
        self._problems += [f"{where}: {problem}" for problem in argument_problems(old.args, new.args)]
        if old.returns is not None:
            self._gives(f"{where}()", old.returns, new.returns)

    def _gives(self, where, old, new):
        """The program must be able to use every type that is returned now.

        One more type of ours is an addition, like the result of a new operation.
        """
        expected = {name_of(each): each for each in alternatives(old)}
        coming = {name_of(each): each for each in alternatives(new)}
        ours_before = [name for name in expected if name in self._old["types"]]
        ours_now = [name for name in coming if name in self._new["types"]]
        if "Any" in expected or ("Any" in coming and not ours_before):
            return
        if "Any" in coming:
            self._problems.append(f"{where} needs an annotation to be compared: it gave {ast.unparse(old)}")
            return
        for name in ours_before if ours_now else ():
            self._follow(where, name, min(ours_now, key=lambda other, name=name: self._count_missing(name, other)))
        fits = bool(ours_now or not ours_before)
        for name, hint in coming.items():
            if name in ours_now and ours_before:
                continue
            kinds = self._new["types"][name]["bases"].split() if name in ours_now else [name]
            match = next((each for other, each in expected.items() if any(is_a(kind, other) for kind in kinds)), None)
            fits = fits and match is not None
            for one, other in zip(inner(match), inner(hint), strict=False):
                self._gives(where, one, other)
        if not fits:
            self._problems.append(f"{where} gives {ast.unparse(new)}, it gave {ast.unparse(old)}")

    def _count_missing(self, old, new):
        return len(all_members(self._old["types"], old).keys() - all_members(self._new["types"], new).keys())


def argument_problems(old, new):
    """What no longer works of the calls that were possible."""
    by_place, by_place_now = old.posonlyargs + old.args, new.posonlyargs + new.args
    defaults, defaults_now = defaults_of(old), defaults_of(new)
    by_name, by_name_now = ({each.arg for each in a.args + a.kwonlyargs} for a in (old, new))
    for place, argument in enumerate(by_place):
        name, now = argument.arg, by_place_now[place].arg if place < len(by_place_now) else None
        if name in by_name and name not in by_name_now:
            continue  # gone, which is reported below
        # A new name at its place is a renamed argument. The name of another old argument is not.
        if (now is None and new.vararg is None) or (now != name and now in defaults):
            yield f"argument {name} changed its place"
    for name in defaults:
        if name in by_name and name not in by_name_now:
            yield f"argument {name} is gone"
        elif defaults[name] and not defaults_now.get(name, defaults[name]):
            yield f"argument {name} lost its default"
        elif not same_default(defaults[name], defaults_now.get(name, defaults[name])):
            yield f"argument {name} is {defaults_now[name]} by default, it was {defaults[name]}"
    for name, default in defaults_now.items():
        if not default and name not in defaults and name in by_name_now:
            yield f"argument {name} is new and has no default"
    if old.vararg and (new.vararg is None or len(by_place_now) != len(by_place)):
        yield f"*{old.vararg.arg} does not take the same arguments any more"
    if old.kwarg and new.kwarg is None:
        yield f"**{old.kwarg.arg} is gone"


def defaults_of(arguments):
    """Each argument with its default as text, "" without one."""
    by_place = arguments.posonlyargs + arguments.args
    values = [None] * (len(by_place) - len(arguments.defaults)) + arguments.defaults + arguments.kw_defaults
    names = [each.arg for each in by_place + arguments.kwonlyargs]
    return {name: ast.unparse(value) if value else "" for name, value in zip(names, values, strict=True)}


def same_default(old, new):
    """`...` stands for a default that is no plain constant."""
    if old in ("", "...", new):
        return True
    values = [ast.literal_eval(each) for each in (old, new)]
    return all(type(value) in (int, float) for value in values) and values[0] == values[1]


# Comparing the rest: mappings of names to texts.

WORDS = {"options", "json", "command_gets", "variables", "http", "metrics", "extras"}
"""Under these names a text is a set of words, to which others may come."""


def differences(old, new, *where):
    """Sentences about what is gone or changed."""
    item = " / ".join(where)
    if isinstance(old, dict) and isinstance(new, dict):
        if "refused" in new and "refused" not in old:
            yield f"{item} is refused: {new['refused']}"
            return
        for name, each in old.items():
            if name in new:
                yield from differences(each, new[name], *where, name)
            else:
                yield f"{item} / {name} is gone"
    elif isinstance(old, list) and isinstance(new, list) and len(old) <= len(new):  # a request may become longer
        for place, each in enumerate(old):
            yield from differences(each, new[place], *where, f"item {place}")
    elif isinstance(old, str) and WORDS & {*where}:
        yield from (f"{item}: {word} is gone" for word in old.split() if word not in new.split())
    elif old != new:
        yield f"{item} is {new!r}, it was {old!r}"


# The comparison itself, on a small library.

EXAMPLE = """
from threading import Event
from typing import NamedTuple

class Error(Exception):
    code = "error"

class Lost(Error):
    code = "lost"

class Holder(NamedTuple):
    key: bytes
    token: int

class Lock:
    def __init__(self) -> None:
        self.lost = Event()

    @property
    def token(self) -> int: ...

    def acquire(self, timeout: float | None = None) -> int: ...

    def queue(self) -> list[Holder]: ...

class Client:
    def lock(self, name: str, owner: str = "", *, ttl: float = 10.0) -> Lock: ...

    async def get(self, key: str) -> bytes | None: ...

    def remove(self, *names: str) -> None: ...
"""

ALLOWED = {
    "a new method": ("class Client:", "class Client:\n    def more(self) -> int: ..."),
    "a new argument": ("ttl: float", "wait: bool = False, ttl: float"),
    "a class of another name": ("Lock", "FairLock"),
    "a method of another name, with an alias": (
        "def acquire(self, timeout: float | None = None) -> int: ...",
        "def take(self, timeout: float | None = None) -> int: ...\n\n    acquire = take",
    ),
    "an argument of another name, with an alias": ('owner: str = "", *', 'holder: str = "", *, owner: str = ""'),
    "a property instead of an attribute": (
        "def __init__(self) -> None:\n        self.lost = Event()",
        "@property\n    def lost(self) -> Event: ...",
    ),
    "a result that is more special": ("-> bytes | None", "-> bytes"),
    "a coroutine by another annotation": (
        "async def get(self, key: str) -> bytes | None",
        "def get(self, key: str) -> 'Awaitable[bytes | None]'",
    ),
    "a base in between": ("class Lost(Error):", "class Gone(Error):\n    code = 'gone'\n\nclass Lost(Gone):"),
}
REFUSED = {
    "Client is gone": ("class Client", "class Customer"),
    "Client.lock is gone": ("def lock", "def get_lock"),
    "Client.lock().acquire is gone": ("def acquire", "def take"),
    "Client.lock().lost is gone": ("self.lost", "self.is_lost"),
    "Client.lock().token is a method now, it was an attribute": ("@property\n", "\n"),
    "Client.lock: argument ttl is gone": ("ttl: float", "time_to_live: float"),
    "Client.lock: argument owner is gone": ("owner: str", "holder: str"),
    "Client.lock: argument name changed its place": ('name: str, owner: str = ""', 'owner: str = "", name: str = ""'),
    "Client.lock: argument owner changed its place": ('owner: str = "", *', '*, owner: str = ""'),
    "Client.lock: argument owner lost its default": ('owner: str = ""', "owner: str"),
    "Client.lock: argument ttl is 5.0 by default, it was 10.0": ("= 10.0", "= 5.0"),
    "Client.lock: argument wait is new and has no default": ("ttl: float", "wait: bool, ttl: float"),
    "Client.remove: *names does not take the same arguments any more": (
        "*names: str",
        "force: bool = False, *names: str",
    ),
    "Client.get() gives bytes | None, it gave Awaitable[bytes | None]": ("async def get", "def get"),
    "Client.lock().acquire() gives int | None, it gave int": ("= None) -> int", "= None) -> int | None"),
    "Client.lock().queue() gives Iterator[Holder], it gave list[Holder]": ("list[Holder]", "'Iterator[Holder]'"),
    "Client.lock().queue() unpacks into token, key, not into key, token": (
        "    key: bytes\n    token: int",
        "    token: int\n    key: bytes",
    ),
    "Client.lock().queue() unpacks into key, token, lease, not into key, token": (
        "    token: int\n",
        "    token: int\n    lease: int\n",
    ),
    "Lost is no Error any more": ("Lost(Error)", "Lost(Exception)"),
    "Lost.code = 'gone', it was 'lost'": ('"lost"', '"gone"'),
}


@pytest.fixture(scope="module")
def library_of(tmp_path_factory):
    """Records a module with this source, from which programs import three classes."""
    directory, numbers = tmp_path_factory.mktemp("modules"), itertools.count()

    @cache
    def record(source):
        name = f"raftkv_example_{next(numbers)}"
        (directory / f"{name}.py").write_text(source)
        module, found = importlib.import_module(name), Library()
        for each in {"Error", "Lost", "Client"} & {*vars(module)}:
            found.add(each, getattr(module, each))
        found.describe()
        return {"paths": found.paths, "types": found.types}

    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(directory)
        yield record


@pytest.mark.parametrize(("before", "now"), ALLOWED.values(), ids=ALLOWED)
def test_an_addition_is_allowed(library_of, before, now):
    old, new = library_of(EXAMPLE), library_of(changed(before, now))
    assert LibraryComparison(old, new).problems() == []


@pytest.mark.parametrize(("problem", "change"), REFUSED.items(), ids=REFUSED)
def test_the_comparison_names_a_breaking_change(library_of, problem, change):
    old, new = library_of(EXAMPLE), library_of(changed(*change))
    assert problem in LibraryComparison(old, new).problems()


def changed(before, now):
    assert before in EXAMPLE
    return "from typing import Awaitable, Iterator\n" + EXAMPLE.replace(before, now)


@pytest.mark.parametrize(
    ("old", "new", "problems"),
    [
        ({"exit": "0 3"}, {"exit": "0 3", "json": "key"}, []),
        ({"exit": "0 3"}, {"exit": "0 1"}, ["get k / exit is '0 1', it was '0 3'"]),
        ({"json": "key value"}, {"json": "key lease value"}, []),
        ({"json": "key value"}, {"json": "key"}, ["get k / json: value is gone"]),
        ({"exit": "0 3"}, {"refused": "unknown verb"}, ["get k is refused: unknown verb"]),
        ([1, 0, "k"], [1, 0, "k", 7], []),
        ([1, 0, "k"], [2, 0, "k"], ["get k / item 0 is 2, it was 1"]),
    ],
)
def test_texts_are_compared(old, new, problems):
    assert list(differences(old, new, "get k")) == problems
