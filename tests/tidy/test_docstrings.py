"""`help()` is all the manual that an installation has: a public docstring names each argument, the result and the
errors, in the sections that mkdocstrings reads.
"""

import dataclasses
import inspect
import re

import pytest

import raftkv
from tests.support.public import MADE_BY_PROGRAMS, public_members, public_objects

OBJECTS = public_objects()


def entries(text, heading):
    """The names below a heading such as `Args:`."""
    section = re.search(rf"^{heading}:\n((?:    .*\n?|\n(?=    ))+)", text, re.MULTILINE)
    return re.findall(r"^    \*{0,2}([\w.]+): \S", section[1], re.MULTILINE) if section else []


def faults_of_text(text):
    if not text:
        yield "has no docstring"
    if re.search(r"docs/|\.md\b|\w\.py\b", text):
        yield "names a file, which a reader of help() does not have"
    for name in entries(text, "Raises"):
        if not (hasattr(raftkv.errors, name) or name in __builtins__ or "." in name):
            yield f"raises {name}, which does not exist"


def faults_of_arguments(function, text):
    arguments = [name for name in inspect.signature(function).parameters if name != "self"]
    if sorted(entries(text, "Args")) != sorted(arguments):
        yield f"`Args:` differs from the signature in {sorted({*arguments} ^ {*entries(text, 'Args')})}"


def faults_of_function(function):
    text = inspect.getdoc(function) or ""
    yield from faults_of_text(text)
    yield from faults_of_arguments(function, text)
    if inspect.signature(function).return_annotation is not None and not re.search("^(Returns|Yields):$", text, re.M):
        yield "has neither `Returns:` nor `Yields:`"
    calls_the_cluster = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    if calls_the_cluster and not entries(text, "Raises") and "raises no error" not in text:
        yield "has no `Raises:`, and does not say that it raises no error"


def faults_of_class(cls):
    text = inspect.getdoc(cls) or ""
    yield from faults_of_text(text)
    if cls.__name__ in MADE_BY_PROGRAMS:
        yield from faults_of_arguments(cls, text)
        return
    fields = [field.name for field in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []
    fields = [name for name in getattr(cls, "_fields", fields) if not name.startswith("_")]
    if missing := sorted({*fields} - {*entries(text, "Attributes")}):
        yield f"`Attributes:` lacks {missing}"


@pytest.mark.parametrize("name", OBJECTS)
def test_docstrings_are_complete(name):
    value = OBJECTS[name]
    if inspect.isfunction(value):
        assert list(faults_of_function(value)) == []
        return
    faults = [f"{name} {fault}" for fault in faults_of_class(value)]
    for member_name, member in public_members(value):
        found = faults_of_function(member) if callable(member) else faults_of_text(inspect.getdoc(member) or "")
        faults += [f"{name}.{member_name} {fault}" for fault in found]
    assert not faults, "\n".join(faults)
