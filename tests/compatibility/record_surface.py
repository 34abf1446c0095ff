"""Prints what users of this checkout rely on, as JSON.

That is the library, its entry points, the command line, the settings, the values of the Helm chart, what a client asks
of a member, what a member serves, and the keys of jobs and of Celery. Everything is found as a user finds it: by import
path, by what a call returns, by running command lines, by the requests that reach a listener. The script names no
internal module, so the source can be reorganised.

To record release X.Y, at its commit:

    python tests/compatibility/record_surface.py tests/compatibility/surface-0.10.json >
    tests/compatibility/surface-X.Y.json

The argument is the newest earlier recording. Its keys are what is tried: command lines, calls, HTTP paths, gRPC
methods. Python names, verbs, options and settings are found without it. To try something new, add its key with the
value null to the new recording, and record again from that file.
"""

import argparse
import ast
import base64
import collections.abc
import contextlib
import dataclasses
import datetime
import http.client
import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import inspect
import io
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import tomllib
import types
import typing
from functools import cache, reduce
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

PROJECT = Path(__file__).resolve().parents[2]
PACKAGING = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]

WHOLE_MODULES = ("raftkv", "raftkv.errors", "raftkv.torch")
"""Every public name of these counts. Of other modules, what README, docs and examples import."""

ALSO_IMPORTED = (
    "raftkv.client.results.PutResult",
    "raftkv.client.results.DeleteResult",
    "raftkv.client.results.RangeResult",
    "raftkv.client.results.TxnResult",
    "raftkv.client.results.OperationResult",
    "raftkv.client.results.Member",
    "raftkv.client.results.GrantedLease",
    "raftkv.client.results.LeaseInfo",
    "raftkv.integrations.airflow.GrantTrigger",
    "raftkv.integrations.airflow.PoolOperator",
    "raftkv.integrations.celery.alias",
    "raftkv.integrations.celery.backend.Backend",
    "raftkv.integrations.celery.scheduler.Scheduler",
    "raftkv.integrations.celery.transport.Transport",
    "raftkv.integrations.filelock.FileLock",
    "raftkv.testing.Cluster",
    "raftkv.testing.raftkv_cluster",
)
"""As public as what the examples import from the same modules, or named by a program's configuration or by Airflow's
stored triggers.
"""

UNANNOTATED_CALLS = ('raftkv.connect("a:1")', 'raftkv.Client("etcd://a:1")', 'raftkv.connect("etcd://a:1")')
"""Calls whose annotation does not name what they return. None of them connects."""

MADE_BY_CALLS = re.compile(
    "(Async)?(KeptLease|Guarded|Txn|Watch|Lock|Semaphore|Election|(Double)?Barrier|Queue|Claim|Counter|Group|Pool|Grant|Jobs?|JobClaim|Store)|Cluster|Backend|Scheduler|Transport|FileLock"
)
"""Users get these objects from a client, a fixture or Celery, and do not call the classes.

FileLock has the constructor of another package.
"""

CALLED_BY_CELERY = {"Backend", "Scheduler", "Transport"}
"""Their members are those that Celery asks of its base classes."""

INTERNAL = {
    "Job": {
        *("begun", "given_up", "is_same", "moved", "pack", "released", "index_workers", "submitted", "without_wait"),
        *("cancelled", "without_need", "retried", "prioritized", "given_back", "timed_out", "stalled", "failed"),
        *("succeeded", "partly_completed"),
    },
    "NewJob": {"made"},
    "Event": {"adopt", "check_owner", "is_inherited", "renewal"},
    "Lighthouse": {"on_connect", "on_disconnect", "on_call", "on_cancel"},
    "Cluster": {
        *("store", "lock", "on_write", "is_connected", "set_clocks", "watch_readers"),
        *("add", "remove", "expect", "answer", "pass_time", "wait", "watch"),
    },
    **{key: {"command"} for key in ("Put", "Delete", "Get", "Range", "Txn")},
    "AsyncJobs": {"kv"},
    "AsyncQueue": {"kv", "prefix"},
    "AsyncWatch": {
        "command",
        "receive",
        "is_full",
        "fail",
        "reconnect_timeout_s",
        "request_id",
        "lost_at",
        "suspended",
    },
    "Compare": {"items"},
    "Watch": {"abandon"},
}
"""Members without an underscore that no page describes: the library's own plumbing."""


# The types of the library.


def mention_attributes(self):
    """raftkv checks that the code of torch's classes mentions the attributes that it uses."""
    agent = self._worker_group, self._shutdown_timeout, self._exit_barrier_timeout, self._in_exit_barrier
    return agent, self._remaining_restarts, self.subprocess_handlers


class FakeModule(types.ModuleType):
    """A module of torch: every name in it is a class that can be called with anything."""

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        if name == "default_pg_timeout":
            return datetime.timedelta(minutes=30)
        members = {
            "__module__": self.__name__,
            "__init__": lambda self, *arguments, **options: None,
            "__getattr__": lambda self, name: FakeMember(),
        }
        if name == "SimpleElasticAgent":  # raftkv wraps methods of the class
            hooked = ("run", "_invoke_run", "_rendezvous", "_exit_barrier", "_restart_workers")
            members |= dict.fromkeys((*hooked, "_start_workers", "_stop_workers", "_shutdown"), mention_attributes)
        if name == "SubprocessContext":
            members |= dict.fromkeys(("start", "_close"), mention_attributes)
        if name == "api":  # raftkv imports this module by its name, and replaces the function
            members["_terminate_process_handler"] = mention_attributes
        setattr(self, name, type(name, (), members))
        return getattr(self, name)


class FakeMember:
    """It can be called, has each attribute, and can be copied as a dataclass."""

    __dataclass_fields__ = types.MappingProxyType({})

    def __init__(self, **options):
        """As dataclasses.replace calls it."""

    def __call__(self, *arguments, **options):
        return None

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return FakeMember()


class FakeTorch(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """raftkv.torch is read without torch, which is a gigabyte, and the adapters without Airflow,
    Prefect and Dagster.
    """

    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in ("torch", "airflow", "prefect", "dagster", "pydantic"):
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec):
        return FakeModule(spec.name)

    def exec_module(self, module):
        """There is nothing to execute."""


@cache
def tree_of(module):
    path = getattr(sys.modules[module], "__file__", None)
    return ast.parse(Path(path).read_text() if path else "")


def statements(node):
    """All statements below a node, those of functions and classes included. ast.walk also visits expressions and takes
    several times as long.
    """
    for part in ("body", "orelse", "finalbody", "handlers", "cases"):
        for line in getattr(node, part, ()):
            yield line
            yield from statements(line)


class Scope:
    """The names that the annotations of a module may use, imports under TYPE_CHECKING and in functions included."""

    def __init__(self, module):
        self._names = vars(sys.modules[module])
        self._imports = {}
        for node in statements(tree_of(module)):
            if isinstance(node, ast.ImportFrom):
                home = importlib.util.resolve_name("." * node.level + (node.module or ""), self._names["__package__"])
                self._imports |= {alias.asname or alias.name: (home, alias.name) for alias in node.names}
            elif isinstance(node, ast.Import):
                self._imports |= {alias.asname or alias.name: (alias.name, "") for alias in node.names}

    def __getitem__(self, name):
        if name in self._names:
            return self._names[name]
        home, attribute = self._imports[name]  # KeyError: a builtin, or unknown
        module = importlib.import_module(home)
        return getattr(module, attribute) if attribute else module

    def evaluate(self, hint):
        """An annotation as an object; Any for what cannot be resolved."""
        hint = hint.__forward_arg__ if isinstance(hint, typing.ForwardRef) else hint
        if not isinstance(hint, str):
            return hint
        try:
            return eval(hint, {}, self)
        except (KeyError, NameError, AttributeError, TypeError):
            return Any


scope_of = cache(Scope)


def is_ours(value):
    return str(getattr(value, "__module__", "")).startswith("raftkv")


@cache
def assigned(cls):
    """Attributes that the methods of a class assign to `self`: (annotation, None), or ("", (value, method))."""
    found = {}
    classes = [n for n in tree_of(cls.__module__).body if isinstance(n, ast.ClassDef) and n.name == cls.__name__]
    for method in [node for node in (classes[0].body if classes else ()) if isinstance(node, FUNCTIONS)]:
        for line in statements(method):
            if isinstance(line, ast.AnnAssign):
                targets, how = [line.target], (ast.unparse(line.annotation), None)
            elif isinstance(line, ast.Assign):
                targets, how = line.targets, ("", (line.value, method))
            else:
                continue
            for target in targets:
                if isinstance(target, ast.Attribute) and ast.unparse(target.value) == "self":
                    found.setdefault(target.attr, how)
    return found


FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef


def type_of_value(value, method, scope):
    """Of `x`, `x.y`, `Class()` or a constant within a method whose parameters are annotated; and the scope of its
    names.
    """
    found = Any
    if isinstance(value, ast.Constant):
        found = type(value.value)
    elif isinstance(value, ast.Call):
        made = scope.evaluate(ast.unparse(value.func))
        found = made if isinstance(made, type) else Any
    elif isinstance(value, ast.Name):
        parameters = [*method.args.args, *method.args.kwonlyargs]
        hints = [each.annotation for each in parameters if each.arg == value.id and each.annotation]
        found = scope.evaluate(ast.unparse(hints[0])) if hints else Any
    elif isinstance(value, ast.Attribute):
        return type_of_attribute(type_of_value(value.value, method, scope)[0], value.attr, scope)
    return found, scope


def type_of_attribute(cls, name, scope):
    """The annotation of an attribute or a property, and the scope of its names; Any when there is none."""
    for base in filter(is_ours, getattr(cls, "__mro__", ())):
        scope = scope_of(base.__module__)
        if name in inspect.get_annotations(base):
            return inspect.get_annotations(base)[name], scope
        if isinstance(vars(base).get(name), property):
            return vars(base)[name].fget.__annotations__.get("return", Any), scope
        if name in assigned(base):
            hint, value = assigned(base)[name]
            return (hint, scope) if hint else type_of_value(value[0], value[1], scope)
    return Any, scope


# The library.

PROTOCOL = re.compile("__(enter|exit|aenter|aexit|iter|next|aiter|anext|await|call|len|eq|ne|lt|gt)__")
"""Methods that users call by `with`, `for`, `await` and operators: what they return counts."""


class SomeDefault:
    """Stands for a default that is no plain constant."""

    def __repr__(self):
        return "..."


def shown_default(value):
    try:
        return value if value is inspect.Parameter.empty or ast.literal_eval(repr(value)) == value else SomeDefault()
    except (ValueError, SyntaxError):
        return SomeDefault()


class Library:
    """Signatures and attributes as text. A type of ours stands in them by its key in `types`, where its members are."""

    def __init__(self):
        self.paths = {}
        self.types = {}
        self.classes = {}
        self._keys = {}
        self._bound = {}

    def add(self, path, value):
        """What users import."""
        if isinstance(value, types.ModuleType):
            self.paths[path] = "module"
        elif isinstance(value, type):
            key = self.text(value)
            self.paths[path] = f"class {key}"
            if not MADE_BY_CALLS.fullmatch(value.__name__):
                with contextlib.suppress(ValueError):  # it has the constructor of a builtin
                    self.types[key]["new"] = self.constructor(value)
        elif type(value).__module__.startswith("_pytest."):  # a fixture: its arguments are not the user's business
            self.paths[path] = self.signature(inspect.unwrap(value)).rpartition(" -> ")[2]
        elif callable(value):
            self.paths[path] = self.signature(value)
        else:
            self.paths[path] = self.text(value if isinstance(value, types.UnionType) else type(value))

    def text(self, hint, scope=None, bound=types.MappingProxyType({})):
        """An annotation, with the keys of our types."""
        hint = scope.evaluate(hint) if scope else hint
        origin, arguments = typing.get_origin(hint), typing.get_args(hint)
        if hint is None or hint is type(None):
            return "None"
        if hint in bound:
            return bound[hint]
        if hint in (Any, inspect.Signature.empty, object) or isinstance(hint, str | typing.TypeVar):
            return "Any"
        if origin in (typing.Union, types.UnionType):
            return " | ".join(dict.fromkeys(self.text(each, scope, bound) for each in arguments))
        if origin is typing.Literal:
            return " | ".join(dict.fromkeys(type(each).__name__ for each in arguments))
        if origin in (typing.ClassVar, typing.Final, typing.Annotated):
            return self.text(arguments[0], scope, bound)
        if origin is collections.abc.Callable:
            return "Callable"
        if origin is collections.abc.Coroutine:
            return f"Awaitable[{self.text(arguments[2], scope, bound)}]"
        texts = ["..." if each is ... else self.text(each, scope, bound) for each in arguments]
        cls = origin or hint
        if is_ours(cls):
            return self._key_of(cls, tuple(texts))
        name = getattr(cls, "__qualname__", "Any")
        if cls.__module__ not in ("builtins", "collections.abc", "typing"):
            name = f"{cls.__module__}.{name}"
        return f"{name}[{', '.join(texts)}]" if texts else name

    def _key_of(self, cls, arguments):
        if (cls, arguments) not in self._keys:
            number, key = 1, cls.__name__
            while key in self.types:
                number, key = number + 1, f"{cls.__name__}_{number + 1}"
            self._keys[cls, arguments], self.classes[key], self.types[key] = key, cls, {}
            self._bound[key] = {
                **dict(zip(getattr(cls, "__parameters__", ()), arguments, strict=False)),
                typing.Self: key,
            }
        return self._keys[cls, arguments]

    def signature(self, function, bound=types.MappingProxyType({}), *, drop_first=False):
        made, plain = inspect.signature(function), inspect.unwrap(function)
        parameters = [
            parameter.replace(annotation=inspect.Parameter.empty, default=shown_default(parameter.default))
            for parameter in list(made.parameters.values())[drop_first:]
        ]
        hint = Any if hasattr(function, "__signature__") else made.return_annotation
        returns = self.text(hint, scope_of(plain.__module__) if is_ours(plain) else None, bound)
        returns = f"Awaitable[{returns}]" if inspect.iscoroutinefunction(plain) else returns
        return f"{inspect.Signature(parameters)} -> {returns}"

    def constructor(self, cls):
        """The parameters of the nearest `__new__` or `__init__`.

        For a class that inherits both, the choice of inspect.signature depends on the patch release of Python.
        """
        methods = (vars(base).get(name) for base in cls.__mro__ for name in ("__new__", "__init__"))
        nearest = next(filter(None, methods))
        if inspect.isfunction(nearest) and not hasattr(cls, "__signature__"):
            return self.signature(nearest, drop_first=True).partition(" -> ")[0]
        return self.signature(cls).partition(" -> ")[0]

    def describe(self):
        """The members of all types, and of those that come up on the way."""
        done = set()
        while left := [key for key in self.types if key not in done]:
            for key in left:
                done.add(key)
                self.types[key]["members"] = self._members(key, self.classes[key])
        importable = {text.removeprefix("class ") for text in self.paths.values() if text.startswith("class ")}
        for key, cls in self.classes.items():
            bases = [self._keys.get((base, ()), "") if is_ours(base) else self.text(base) for base in cls.__mro__[1:]]
            foreign = [base for base in bases if "." in base and not re.search(r"^(abc|typing)\.|\._", base)]
            self.types[key]["bases"] = " ".join(b for b in bases if b in {*importable, *foreign, "tuple", "Exception"})
            if hasattr(cls, "_fields"):
                self.types[key]["unpacks"] = " ".join(cls._fields)
        self._leave_inherited_out()

    def _members(self, key, cls):
        found = {}
        for base in filter(is_ours, () if cls.__name__ in CALLED_BY_CELERY else reversed(cls.__mro__)):
            for name in dict.fromkeys([*vars(base), *inspect.get_annotations(base), *assigned(base)]):
                if PROTOCOL.fullmatch(name) or not (name.startswith("_") or name in INTERNAL.get(cls.__name__, ())):
                    text = self._member(base, name, self._bound[key])
                    found |= {name: text} if text else {}
        return found

    def _member(self, cls, name, bound):
        value = vars(cls).get(name)
        if isinstance(value, staticmethod | classmethod):
            return self.signature(value.__func__, bound, drop_first=isinstance(value, classmethod))
        if PROTOCOL.fullmatch(name):
            returns = self.signature(value, bound).rpartition(" -> ")[2] if inspect.isfunction(value) else "Any"
            return "" if returns == "Any" else f"() -> {returns}"
        if inspect.isfunction(value):
            return self.signature(value, bound, drop_first=True)
        if type(value) in (str, int, bool) and name not in getattr(cls, "__dataclass_fields__", {}):
            return f"= {value!r}"
        hint, scope = type_of_attribute(cls, name, scope_of(cls.__module__))
        return self.text(hint, scope, bound)

    def _leave_inherited_out(self):
        """What a base has under a key of its own is not repeated; all_members() undoes this."""
        whole = {key: dict(self.types[key]["members"]) for key in self.types}
        for description in self.types.values():
            inherited = {}
            for base in reversed(description["bases"].split()):
                inherited |= whole.get(base, {})
            own = description["members"]
            description["members"] = {name: text for name, text in own.items() if inherited.get(name) != text}


def all_members(described, key):
    """The members of a type with those of its bases."""
    found = {}
    for each in reversed([key, *described[key]["bases"].split()]):
        found |= described.get(each, {}).get("members", {})
    return found


IMPORT = re.compile(r"^\s*from (raftkv[\w.]*) import (\([^)]*\)|[^\n#]+)|^\s*import (raftkv[\w.]*)", re.MULTILINE)


def imported_paths():
    """What README, docs and examples import."""
    for page in [PROJECT / "README.md", *(PROJECT / "docs").rglob("*.md"), *(PROJECT / "examples").rglob("*.py")]:
        for module, names, whole in IMPORT.findall(page.read_text()):
            yield whole or module
            yield from (f"{module}.{name.split()[0]}" for name in names.strip("()").split(",") if name.strip())


def public_names(module):
    found = importlib.import_module(module)
    listed = getattr(found, "__all__", None) or dir(found)
    for name in dir(found) if module == "raftkv" else listed:  # it offers more than `import *` takes
        if name == "__version__" or (not name.startswith("_") and is_ours(getattr(found, name))):
            yield f"{module}.{name}"


def look_up(path):
    """The object at an import path. Raises ImportError or AttributeError."""
    try:
        return importlib.import_module(path)
    except ModuleNotFoundError:
        module, _, name = path.rpartition(".")
        return getattr(importlib.import_module(module or path), name)


def library(like):
    found = Library()
    listed = [path for module in WHOLE_MODULES for path in (module, *public_names(module))]
    for path in sorted({*listed, *ALSO_IMPORTED, *imported_paths(), *like["paths"]} - {*UNANNOTATED_CALLS}):
        with contextlib.suppress(ImportError, AttributeError):
            found.add(path, look_up(path))
    for call in UNANNOTATED_CALLS:
        found.paths[call] = found.text(type(eval(call, {"raftkv": importlib.import_module("raftkv")})))
    found.describe()
    return found


# Values of the library's types, for command lines that run without a cluster.


class Mapped(dict):
    """A mapping whose keys no annotation names: it has each that is asked for."""

    def __missing__(self, name):
        return 1

    def get(self, name, default=None):
        return self[name]


@cache
def parsed(text):
    return ast.parse(text, mode="eval").body


class Answers:
    """One of everything, or `empty`: nothing was found, nothing was done.

    With an `error`, an exception or a signal, every call raises it.
    """

    def __init__(self, found, *, empty=False, error=None):
        self.found, self.empty, self.error = found, empty, error
        self._making = []

    def value(self, text, name=""):
        node = parsed(text)
        if isinstance(node, ast.BinOp):
            return next(iter(self._alternatives(text, name)), None)
        if isinstance(node, ast.Subscript):
            return self._container(ast.unparse(node.value), node.slice, name)
        if text in self.found.types:
            return self._object(text)
        plain = {"str": "put" if name == "type" else "x", "bytes": b"x", "int": 1, "float": 1.0, "bool": name != "more"}
        if text in plain:
            return type(plain[text])() if self.empty else plain[text]
        return None if text == "None" else threading.Event()  # what is annotated as Any is an event

    def _container(self, kind, inner, name):
        if kind in ("dict", "Mapping"):
            return Mapped()
        items = inner.elts[0] if isinstance(inner, ast.Tuple) else inner
        make = {"list": list, "Sequence": list, "set": set, "tuple": tuple}.get(kind, iter)
        return make([] if self.empty else self._alternatives(ast.unparse(items), name))

    def _alternatives(self, union, name):
        """One of each type of a union; None only when there is nothing."""
        texts = [text for text in union.split(" | ") if text not in self._making]
        return [None] if self.empty and "None" in texts else [self.value(t, name) for t in texts if t != "None"]

    def _object(self, key):
        cls, members = self.found.classes[key], all_members(self.found.types, key)
        declared = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
        fields = getattr(cls, "_fields", None) or [field.name for field in declared]
        if not fields:
            return FakeObject(self, members)
        self._making.append(key)
        made = cls(**{field: self.value(members[field], field) for field in fields})
        self._making.pop()
        return made


class Internals:
    """What is behind a recipe of the blocking client. Each of its methods is a coroutine that does nothing."""

    def __getattr__(self, name):
        return self

    def __call__(self, *arguments, **options):
        return self

    def send(self, value):
        raise StopIteration


class FakeObject:
    """A client, a lock, a pool or the like, whose methods answer without a cluster."""

    def __init__(self, answers, members):
        self._answers, self._members, self._async = answers, members, Internals()
        # `defrag --all` asks whether an address may be that of a balancer, and `lock` whether the members have moved.
        view = types.SimpleNamespace(must_seek=lambda *_: False, moved_endpoints=tuple)
        self._kv_engine = types.SimpleNamespace(cluster_view=view)

    def __getattr__(self, name):
        if name.startswith("_"):
            return lambda *arguments, **options: None
        if name not in self._members:
            raise AttributeError(name)
        if name == "submit_all":  # it returns as many jobs as it is given
            return lambda jobs: [self.submit(job) for job in jobs]
        arrow, returns = self._members[name].rpartition(" -> ")[1:]
        if not arrow:
            return self._answers.value(returns)
        return lambda *arguments, **options: self._answer(returns, options.get("finish"))

    def _answer(self, returns, finish):
        if isinstance(self._answers.error, signal.Signals):
            signal.raise_signal(self._answers.error)
        elif self._answers.error is not None:
            raise self._answers.error
        if finish is not None:  # `backup` calls it after the last piece
            finish()
        return self._answers.value(returns)

    def __enter__(self):
        return self

    def __exit__(self, *exc_info):
        pass


# The command line.

NONSENSE = "--qqqqqqqq"
"""Stands behind every option that is tried: whatever is accepted, nothing is carried out."""

VALUES = ("1", "json", "key", "ascend", "put", "on", "queued", "a:1", "")
"""Each option accepts one of these; the last one stands for those that take no value."""

SCRIPT = 'value("k") = "v"\n\nput k v\ndel k\nget k\n\nget k\n'
"""What every command line finds on its standard input: a transaction."""

OWN_VARIABLE = "RAFTKV_HELD_MARK"
"""The command line finds the children of a command by it. No page describes it."""

FOR_PEOPLE = (
    "health|version|job (show|list)|pool (why|queue)|member list|role get|lock|semaphore|queue list|snapshot|recover"
    "|job workers|pool (explain|machines)|queue failed|rendezvous|completion|endpoint|usage"
)
"""What these print without `-o json` is a table or a sentence, and may change."""


class Reached(BaseException):
    """The code under test accepted its input: it was about to do something outside of this process."""


class Ran(NamedTuple):
    code: int | None  # None: Reached
    stdout: str
    stderr: str


class Environment(dict):
    """os.environ that remembers which variables of ours were read."""

    read: ClassVar[set[str]] = set()

    def _noted(self, name):
        self.read |= {name} if str(name).startswith("RAFTKV_") else set()
        return name

    def __contains__(self, name):
        return super().__contains__(self._noted(name))

    def __getitem__(self, name):
        return super().__getitem__(self._noted(name))

    def get(self, name, default=None):
        return super().get(self._noted(name), default)


@contextlib.contextmanager
def replaced(target, **values):
    before = {name: getattr(target, name) for name in values}
    vars(target).update(values)
    try:
        yield
    finally:
        vars(target).update(before)


def fields_of(document, before=""):
    """`name`, `name.name` and `name[].name` for all that a JSON document has."""
    if isinstance(document, list):
        yield f"{before}[]"
        for each in document:
            yield from fields_of(each, f"{before}[]")
    elif isinstance(document, dict):
        for name, each in document.items():
            yield f"{before}.{name}".strip(".")
            yield from fields_of(each, f"{before}.{name}".strip("."))


def entry_point(text):
    module, _, name = text.partition(":")
    return getattr(importlib.import_module(module), name)


class CommandLine:
    """Runs command lines in this process. Clients and child processes are fakes."""

    def __init__(self, found):
        self._entry = entry_point(PACKAGING["scripts"]["raftkv"])
        self._found = found
        self._environment = dict(os.environ)
        self._given = {}  # the environment of the last process that was to be started
        ran = self.run("get", "k", answers=Answers(found))
        if ran.code != 0:  # each command line would wait for a cluster
            raise SystemExit(f"`raftkv get` does not use the fake of raftkv.Client: {ran.stderr or ran.stdout}")

    def run(self, *words, answers=None, **variables):
        def stop(*arguments, env=None, **options):
            self._given = dict(env or {})
            raise Reached

        def start(command, **options):
            """A process of its own may stand beside the command that it was given."""
            is_beside = "--" in words and list(command) != [*words[words.index("--") + 1 :]]
            return real_popen(command, **options) if is_beside else stop(**options)

        real_popen = subprocess.Popen
        client = stop if answers is None else lambda *arguments, **options: answers.value("Client")
        stdin = io.TextIOWrapper(io.BytesIO(SCRIPT.encode()))
        stdout, stderr = io.TextIOWrapper(io.BytesIO()), io.StringIO()
        with (
            replaced(sys, argv=["raftkv", *words], stdin=stdin, stdout=stdout, stderr=stderr),
            replaced(importlib.import_module("raftkv"), Client=client, connect=stop),
            replaced(subprocess, Popen=start),
            replaced(os, environ=Environment({**self._environment, **variables})),
        ):
            try:
                code = self._entry()
            except SystemExit as error:
                code = int(error.code or 0)
            except Reached:
                code = None
        stdout.seek(0)
        return Ran(code, stdout.read().replace(self._environment["RAFTKV_ENDPOINTS"], "ENDPOINT"), stderr.getvalue())

    def options(self, like):
        """The options that each verb accepts, as words."""
        listed = re.findall(r"^  ([a-z][a-z-]+)  ", self.run("--help").stdout, re.MULTILINE)
        verbs = [name for name in dict.fromkeys([*listed, *like]) if self.run(name, "--help").code == 0]
        return {verb: " ".join(self._options(verb, like.get(verb, "").split())) for verb in verbs}

    def _options(self, verb, like):
        known = {word.partition("=")[0] if word.startswith("--") else word[:2]: word for word in like}
        page = self.run(verb, "--help").stdout
        actions = re.findall(r"^  ([a-z-]+)  ", page.partition("\nactions:")[2], re.MULTILINE)
        pages = [page, self.run("--help").stdout, *(self.run(verb, action, "--help").stdout for action in actions)]
        listed = re.findall(r"(?<![\w-])(--[a-z][a-z-]+|-[a-z](?![\w-]))", "".join(pages))
        if not self._accepts(verb, known):
            known = {name: word for name, word in known.items() if self._accepts(verb, {name: word})}
        for name in {*listed} - {"--help", "-h", *known}:
            words = [f"{name}={value}" if value and name.startswith("--") else name + value for value in VALUES]
            accepted = [word for word in words if self._accepts(verb, {name: word})]
            known |= {name: accepted[0]} if accepted else {}
        return sorted(known.values())

    def _accepts(self, verb, options):
        ran = self.run(verb, *options.values(), NONSENSE, NONSENSE)
        named = re.findall(r"(?<![\w-])--?[a-z][\w-]*", ran.stderr)
        return ran.code == 2 and NONSENSE in named and not {*options} & {*named}

    def line(self, words):
        """What comes of a command line: exit codes, fields of the JSON, variables that the command gets."""
        done, nothing = Answers(self._found), Answers(self._found, empty=True)
        ran = self.run("-o", "json", *words, answers=done)
        if ran.code is None and "--" in words:
            return {"command_gets": " ".join(sorted({*self._given} - {*os.environ, OWN_VARIABLE}))}
        if ran.code == 2:
            return {"refused": ran.stderr.strip()}
        if ran.code is None or "internal" in ran.stderr:  # it is accepted, and needs more than the methods of a client
            return {}
        documents = [json.loads(line) for line in ran.stdout.splitlines() if line[0] in "[{"]
        found = {
            "exit": f"{ran.code} {self.run('-o', 'json', *words, answers=nothing).code}",
            "json": " ".join(sorted({field for document in documents for field in fields_of(document)})),
        }
        if not re.match(FOR_PEOPLE, " ".join(words)):
            found["prints"] = self.run("-o", "value", *words, answers=done).stdout
        return found

    def exit_codes(self):
        """Of a read and of a write that end with each error, and with what is no error of ours."""
        codes = importlib.import_module("raftkv.errors").all_codes()
        errors = {code: cls("it failed") for code, cls in codes.items()}
        errors |= {"Ctrl-C": KeyboardInterrupt(), "closed pipe": BrokenPipeError(), "unexpected": ValueError()}
        lines, found = (("get", "k"), ("put", "k", "v")), {}
        for name, error in errors.items():
            answers = Answers(self._found, error=error)
            found[name] = " ".join(str(self.run(*words, answers=answers).code) for words in lines)
        signal.signal(signal.SIGTERM, lambda *_: None)  # in case the command line does not handle it
        ran = self.run("lock", "n", "--", "true", answers=Answers(self._found, error=signal.SIGTERM))
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        return found | {"SIGTERM under a lock": str(ran.code)}

    def variables(self):
        """Those that every command line reads, and not only `serve`."""
        Environment.read.clear()
        self.run("get", "k", answers=Answers(self._found, error=ValueError()), RAFTKV_USER="u", RAFTKV_PASSWORD="p")
        return " ".join(sorted(Environment.read))

    def settings(self, like):
        """The keys that raftkv.toml may have, with their defaults: those of `serve --help`, else of docs.

        The limits' are only in the code.
        """
        Environment.read.clear()
        self.run("serve")  # refused, as it has no name
        variables = {re.sub("^limits_", "limits.", name.removeprefix("RAFTKV_").lower()) for name in Environment.read}
        shown = re.findall(r"\(default: ([^;]+); RAFTKV_(\w+)\)", " ".join(self.run("serve", "--help").stdout.split()))
        loaded = [vars(module) for name, module in sys.modules.items() if re.match(r"raftkv\..*settings$", name)]
        table = [setting for names in loaded for setting in names.get("SETTINGS", ())]  # wherever `serve` has it
        limits = [setting for setting in table if getattr(setting, "is_limit", False)]
        defaults = {limit.name.removeprefix("limits."): limit.shown_default for limit in limits}
        defaults |= documented_defaults() | {name.lower(): default for default, name in shown}
        found = {name: defaults.get(name.removeprefix("limits."), "") for name in sorted({*variables, *like})}
        own_name = found.pop("name", "")
        while refused := self._refused_setting(found):
            del found[refused]
        if not self._refused_setting({"name": ""}):  # alone, for the others are tried without it
            found["name"] = own_name
        return {name: text if name in variables else f"{text} (not as a variable)" for name, text in found.items()}

    def _refused_setting(self, settings):
        """The first one that the error of `serve` names.

        A name or a data directory is missing, so that there is an error in any case.
        """
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
            file.write("".join(f"{name} = {toml(name, default)}\n" for name, default in settings.items()))
            file.flush()
            message = self.run("serve", "--config", file.name).stderr.replace(file.name, "")
        spelled = {name: re.escape(name).replace("_", "[-_]") for name in settings}
        found = {name: re.search(rf"(?<![\w.])(--)?{pattern}(?![\w-])", message) for name, pattern in spelled.items()}
        return min(((match.start(), name) for name, match in found.items() if match), default=(0, ""))[1]


def toml(name, default):
    """A value that the setting accepts."""
    examples = {"name": "n1", "initial_cluster": "n1=a:1", "join_user": "u:p", "cors": "http://a:1"}
    value = default or examples.get(name, "a:1")
    return value if value.isdecimal() or value in ("true", "false") else json.dumps(value)


def documented_defaults():
    """From the rows of docs that begin with the name of a setting and end with its default and its meaning."""
    pages = "".join(path.read_text() for path in sorted((PROJECT / "docs").rglob("configuration.md")))
    rows = re.findall(r"^\| `([a-z0-9_]+)` \|(?:.*\|)? (`[^`|]*`|–) \| [^|]+ \|$", pages, re.MULTILINE)
    return {name: default.strip("`–") for name, default in rows}


def torch_options(like):
    """URLs of torch's init method and options of torchrun, and what is said about them."""
    found = {}
    for text in like:
        given = text.replace("FILE", str(PROJECT / "pyproject.toml"))
        try:
            if given.startswith("raftkv://"):
                next(importlib.import_module("raftkv.torch").rendezvous(given))
            else:
                config = dict(pair.split("=") for pair in given.removeprefix("--rdzv-conf=").split(","))
                create = entry_point(PACKAGING["entry-points"]["torchrun.handlers"]["raftkv"])()
                size = {"min_nodes": 1, "max_nodes": 1, "local_addr": "127.0.0.1"}
                create(types.SimpleNamespace(config=config, endpoint="a:1", run_id="r", **size))
            found[text] = "accepted"
        except Exception as error:
            found[text] = str(error)
    return found


# Packaging.


def entry_points():
    """The names by which other programs find ours, in each group. Each is loaded."""
    groups = {"console_scripts": PACKAGING["scripts"], **PACKAGING["entry-points"]}
    return {group: {name: "loads" for name in found if entry_point(found[name])} for group, found in groups.items()}


def chart_values():
    """The defaults of the Helm chart by dotted name.

    Its file has one name on a line, indented by two spaces for each level.
    """
    path = PROJECT / "deploy" / "helm" / "raftkv" / "values.yaml"
    found, names = {}, []
    for indent, name, value in re.findall(r"^( *)(\w+):([^#\n]*)", path.read_text() if path.exists() else "", re.M):
        names[len(indent) // 2 :] = [name]
        found |= {".".join(names): value.strip()} if value.strip() else {}
    return found


# What a client asks of a member.

LEASED_TXN = 42
"""Members before 0.7 lack this operation. `requests` has what they get instead, and `leased_requests` has its form."""


class Member:
    """Listens on loopback, greets as release 0.1.0 does, keeps the requests that it gets, and refuses them."""

    def __init__(self, lacks):
        self.requests = []
        self._lacks = lacks
        self._server = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        while True:
            threading.Thread(target=self._serve, args=self._server.accept()[:1], daemon=True).start()

    def _serve(self, connection):
        import msgpack

        me = {"id": 1, "name": "n1", "address": self.address}
        greeting = {"protocol": 1, "version": "0.1.0", "cluster_id": 1, "cluster_name": "c", "incarnation": 1}
        greeting |= {"member_id": 1, "member_name": "n1", "leader": me, "members": [me], "limits": {}}
        self.requests.append(connection.recv(4, socket.MSG_WAITALL).decode())
        unpacker = msgpack.Unpacker(raw=False, strict_map_key=False)
        while data := connection.recv(65536):
            unpacker.feed(data)
            for number, _, command in unpacker:
                self.requests.append(command)
                is_greeting = isinstance(command[-1], dict) and "protocol" in command[-1]
                answer = [0, greeting] if is_greeting else [1, "invalid_request", False, "refused", {}]
                if command[0] in self._lacks:
                    answer[1] = "unsupported"
                if number:  # 0: a notice, which has no answer
                    connection.sendall(msgpack.packb([number, answer]))


def requests(like, lacks=()):
    """The preface and the greeting of a connection, and the command behind each call.

    The member answers the operations in `lacks` with `unsupported`.
    """
    raftkv, member = importlib.import_module("raftkv"), Member(lacks)
    found = {}
    # Long deadlines: a client that has waited for a second sends a PING, which would be recorded.
    with raftkv.Client(member.address, session=False, client_name="c", timeout=60, attempt_timeout=20) as kv:
        for call in ("ping()", *like):
            if call != "connecting":
                with contextlib.suppress(raftkv.RaftKVError):
                    eval(f"kv.{call}", {"kv": kv, "raftkv": raftkv, "address": member.address})
                found.setdefault("connecting", member.requests[:2])
                found[call] = json.loads(json.dumps(member.requests[-1], default=bytes.decode), parse_int=fixed_part)
    return found


def fixed_part(digits):
    """A number of a request. The lease of a put with a TTL has an id that is random except for its tag."""
    number = int(digits)
    return "the id of a key lease" if number >> 48 == 0x77E1 else number


# What a member serves.

START_S_MAX = 90  # only for one that hangs: it needs a second of CPU time, and one that cannot start ends by itself
ROOT = ("root", "root's secret")  # as write_data.py adds it
LOGIN = {"Authorization": "Basic " + base64.b64encode(":".join(ROOT).encode()).decode()}
# On 127.0.0.1, the connection of any program may take a port before the member listens. macOS has only that address.
HOST = "127.0.0.9" if sys.platform == "linux" else "127.0.0.1"


def raftkv_command(*words):
    module, _, entry = PACKAGING["scripts"]["raftkv"].partition(":")
    return [sys.executable, "-c", f"import sys; from {module} import {entry}; sys.exit({entry}())", *words]


@contextlib.contextmanager
def running_member():
    """A cluster of one on loopback. Gives its client address."""
    bound = [socket.create_server((HOST, 0)) for _ in range(2)]
    client, peer = (f"{HOST}:{each.getsockname()[1]}" for each in bound)
    for each in bound:
        each.close()
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryFile() as log:
        options = ["--name", "n1", "--data-dir", f"{directory}/n1", "--listen", client, "--listen-peer", peer]
        options += ["--allow-insecure-peers"]  # so that users can be enabled
        command = raftkv_command("serve", *options, "--initial-cluster", f"n1={peer}")
        member = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
        try:
            ends_at = time.monotonic() + START_S_MAX
            while answer_of(client, "GET", "/readyz")[0] != 200:
                if member.poll() is not None or time.monotonic() > ends_at:
                    log.seek(0)
                    raise SystemExit(f"the member does not serve: {log.read().decode()}")
                time.sleep(0.05)
            yield client
        finally:
            member.terminate()
            try:
                member.wait(START_S_MAX)
            finally:
                member.kill()  # does nothing to a process that has ended


def answer_of(address, method, path, headers=types.MappingProxyType({})):
    """Status and body; (0, "") when nobody answers. What is posted is no JSON, so that nothing is carried out."""
    connection = http.client.HTTPConnection(address, timeout=START_S_MAX)
    try:
        connection.request(method, path, body="{" if method == "POST" else None, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except ConnectionError:
        return 0, ""
    finally:
        connection.close()


def is_procedure(channel, path):
    """A message that cannot be decoded is refused in another way than a method that does not exist."""
    import grpc

    try:
        channel.unary_unary(path)(b"\xff", timeout=START_S_MAX)
    except grpc.RpcError as error:
        return error.code() != grpc.StatusCode.UNIMPLEMENTED
    return True


def document(address, path):
    """The JSON at a path; None if there is none.

    `{NAME}` in the path stands for the id of that item in the list before it.
    """
    while named := re.search("/{(.*?)}", path):
        items = (document(address, path[: named.start()] + "?limit=1000") or {}).get("items", ())
        ids = [item["id"] for item in items if named[1] in item.values()]
        path = path.replace(named[0], f"/{ids[0] if ids else 'missing'}", 1)
    ends_at = time.monotonic() + START_S_MAX
    status, body = answer_of(address, "GET", path, LOGIN)
    while status == 200 and is_counting(body) and time.monotonic() < ends_at:
        time.sleep(0.05)
        status, body = answer_of(address, "GET", path, LOGIN)
    return json.loads(body) if status == 200 else None


def is_counting(body):
    """Whether the member has left out what took it too long. A later request gets that."""
    lacks_failures = '"set_aside"' in body and '"kind"' in body and '"timed_out"' not in body  # one queue of jobs
    return lacks_failures or re.search('"complete": ?false|"counts": ?null', body)


def documents(address, paths):
    """The fields of the JSON at each path, but not those of problems: whether a member has some depends
    on the machine. So do the resources in a report of usage, where an attempt of under a millisecond is missing.
    """
    varying = re.compile(r"problems\[\]\.|\[\]\.seconds\.|^unused\.(?!cpu)")
    found = {path: fields_of(document(address, path)) for path in paths}
    fields = {path: sorted({name for name in names if not varying.search(name)}) for path, names in found.items()}
    return {path: {"json": " ".join(names)} for path, names in fields.items() if names}


def key_answer(address, request):
    """The answer of /kv/KEY to `METHOD PATH` or `METHOD PATH HEADER:VALUE`, and what becomes of the key `k`.

    Before each request, that key has the value `old`. REVISION stands for its revision. A PUT sends `new`.
    """
    raftkv = importlib.import_module("raftkv")
    with (
        raftkv.Client(address, user=ROOT[0], password=ROOT[1], timeout=START_S_MAX) as kv,
        contextlib.closing(http.client.HTTPConnection(address, timeout=START_S_MAX)) as connection,
    ):
        method, path, *headers = request.replace("REVISION", str(kv.put("k", "old").revision)).split()
        headers = LOGIN | dict(header.split(":") for header in headers)
        connection.request(method, path, "new" if method == "PUT" else None, headers)
        response = connection.getresponse()
        body, pair = response.read().decode(), kv.get_kv("k")
        found = {"status": response.status, **state_of(kv, pair)}
    if pair and (etag := response.getheader("ETag")):
        found["etag"] = etag.replace(str(pair.mod_revision), "REVISION")
    if response.status < 400:
        return found | {"body": body}
    error = json.loads(body)
    return found | {"code": error["code"], "json": " ".join(sorted(error))}


def key_command(address, line):
    """Like `key_answer`, for a command line that needs more than the fake of a client."""
    raftkv = importlib.import_module("raftkv")
    with raftkv.Client(address, user=ROOT[0], password=ROOT[1], timeout=START_S_MAX) as kv:
        words = line.replace("REVISION", str(kv.put("k", "old").revision)).split()
        words += ["--endpoints", address, "--user", ROOT[0], "--password", ROOT[1], "--timeout", str(START_S_MAX)]
        done = subprocess.run(raftkv_command(*words), capture_output=True, text=True)
        return {"exit": done.returncode, "prints": done.stdout, **state_of(kv, kv.get_kv("k"))}


def state_of(kv, pair):
    return {"leaves": pair and pair.value.decode(), "ttl": kv.lease_ttl(pair.lease).ttl if pair and pair.lease else 0}


SHARED_KEYS = re.compile(
    r"(train|fleet|teams|merges|letters|celery|lab/jobs)/(?!idle/|lookout|tended|raftkv\.usage/day/)"
    r"|vision/jobs/(j|raftkv\.usage/new)/|suspects/(f|counted)/|(pods|stops|batch)/[jcu]/|stopped/n/"
    r"|measured/(j|raftkv\.usage/unused/new)/|launched/(j/waits|raftkv\.dispatchers/about/)|raftkv\.results/"
)
"""Those of the queues that write_data.py fills. Whether the four others are written depends on timing or on chance."""
RANDOM_PART = re.compile(r"(?:\b|(?<=/w))[0-9a-f][0-9a-f-]{10,}|(?<=/slurm-)[0-9a-f]{8}")


def written_keys(address):
    """Each key that jobs, queues and Celery have written, with `*` for times and random ids, and the form of its last
    value.
    """
    raftkv, found = importlib.import_module("raftkv"), {}
    with raftkv.Client(address, user=ROOT[0], password=ROOT[1], timeout=START_S_MAX) as kv:
        first, last = kv.get_kv("large/other").mod_revision, kv.range("k").revision  # the queues are filled in between
        with kv.watch(prefix="", start_revision=first) as watch:
            for batch in watch.batches():
                for event in batch.events:
                    if event.type == "put" and SHARED_KEYS.match(key := event.key.decode("latin-1")):
                        found[RANDOM_PART.sub("*", key)] = form_of(key, event.kv)
                if batch.revision >= last:
                    break
    return dict(sorted(found.items()))


def form_of(key, pair):
    """What a client of another version reads in a value. The content of messages and results is Celery's."""
    form = {"leased": bool(pair.lease)}
    if re.match("celery/[quf]/", key):
        form["begins"] = pair.value[:1].decode()
    elif pair.value.startswith(b"{") and not key.startswith("celery/r/"):
        document = json.loads(pair.value)
        labels = document.get("labels", {})
        labels |= {name: json.loads(text) for name, text in labels.items() if name.startswith("raftkv")}
        form["json"] = " ".join(sorted(set(fields_of(document))))
    elif re.search("/[dpt]/[^/]+$", key) and re.fullmatch(rb"[0-9a-f]{16}", pair.value):
        # The value of a timer is random. About one in 1,800 has only decimal digits, and must not count as a number.
        pass
    elif "/raftkv.notify/" in key or (re.fullmatch(rb"[0-9 ]*|end", pair.value) and "/k/" not in key):
        # A key in k/ has the id of a lease.
        form["value"] = pair.value.decode()
    return form


def served(like):
    """HTTP paths with their methods, gRPC methods and the names of metrics; and JSON and keys once there is data of
    every kind.
    """
    import grpc

    with running_member() as address, grpc.insecure_channel(address) as channel:
        methods = {
            path: " ".join(m for m in ("GET", "POST") if answer_of(address, m, path)[0] not in (404, 405))
            for path in like["http"]
        }
        metrics = re.findall(r"^# TYPE (\S+)", answer_of(address, "GET", "/metrics")[1], re.MULTILINE)
        procedures = {path: "served" for path in like["grpc"] if is_procedure(channel, path)}
        fill = [str(Path(__file__).with_name("write_data.py")), "fill", address, PACKAGING["version"]]
        subprocess.run([sys.executable, *fill], check=True)
        return {
            "http": {path: each for path, each in methods.items() if each},
            "grpc": procedures,
            "metrics": " ".join(sorted(metrics)),
            "documents": documents(address, like.get("documents", ())),
            "keys": written_keys(address),
            "key_route": {request: key_answer(address, request) for request in like.get("key_route", ())},
            "key_commands": {line: key_command(address, line) for line in like.get("key_commands", ())},
        }


# All of it.


def surface(like, only_library=False):
    sys.meta_path.insert(0, FakeTorch())
    found, known = library(like["library"]), like["command_line"]
    described = {"library": {"paths": found.paths, "types": found.types}}
    if only_library:
        return described
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory), socket.socket() as nobody:
        # The only address that a command line in here can reach is ours, and nothing listens there.
        nobody.bind(("127.0.0.1", 0))
        os.environ["RAFTKV_ENDPOINTS"] = f"127.0.0.1:{nobody.getsockname()[1]}"
        line = CommandLine(found)
        return {
            "release": importlib.import_module("raftkv").__version__,
            **described,
            "entry_points": entry_points(),
            "extras": " ".join(sorted({*PACKAGING["optional-dependencies"]} - {"test", "dev"})),
            "chart": chart_values(),
            "torch": torch_options(like["torch"]),
            "command_line": {
                "options": line.options(known["options"]),
                "lines": {words: line.line(words.split()) for words in known["lines"]},
                "exit_codes": line.exit_codes(),
                "variables": line.variables(),
            },
            "settings": line.settings(like["settings"]),
            "requests": requests(like["requests"], lacks=[LEASED_TXN]),
            "leased_requests": requests(like.get("leased_requests", ())),
        }


def written(value, indent=""):
    """JSON with as much on a line as can be read."""
    text = json.dumps(value, ensure_ascii=False)
    if not isinstance(value, dict) or len(indent) + len(text) < 120:
        return text
    inner = [f"{indent} {json.dumps(name)}: {written(each, indent + ' ')}" for name, each in value.items()]
    return "{\n" + ",\n".join(inner) + f"\n{indent}}}"


def merged(one, other):
    """The keys of both."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one | other | {name: merged(one[name], other[name]) for name in one.keys() & other.keys()}
    return f"{one} {other}" if isinstance(one, str) and isinstance(other, str) else other


def main():
    parser = argparse.ArgumentParser(description="Print what users of this checkout rely on, as JSON.")
    parser.add_argument("like", type=Path, nargs="+", help="earlier recordings: their keys are what is tried")
    parser.add_argument(
        "--part",
        choices=("served", "rest", "library"),
        help="`served` starts a member and records what it serves; `rest` needs none, and includes `library`",
    )
    arguments = parser.parse_args()
    like = reduce(merged, [json.loads(path.read_text()) for path in arguments.like])
    for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
        del os.environ[name]
    found = {} if arguments.part == "served" else surface(like, only_library=arguments.part == "library")
    if arguments.part in (None, "served"):
        found["served"] = served(like["served"])
    print(written(found))


if __name__ == "__main__":
    main()
