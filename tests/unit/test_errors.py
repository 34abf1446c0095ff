"""Errors show their public path, wherever their classes are defined."""

import pickle
import traceback
from pathlib import Path

import pytest

import raftkv
from raftkv import errors


@pytest.mark.parametrize("cls", [errors.RaftKVError, errors.InvalidRequest, errors.MembershipRefused])
def test_tracebacks_and_pickles_name_the_public_module(cls):
    assert traceback.format_exception_only(cls("text")) == [f"raftkv.errors.{cls.__name__}: text\n"]
    assert f"craftkv.errors\n{cls.__name__}\n".encode() in pickle.dumps(cls("text"), protocol=0)


def test_every_error_survives_a_pickle():
    for cls in (errors.RaftKVError, *errors.all_codes().values()):
        copy = pickle.loads(pickle.dumps(cls("text", details={"key": b"k"}, may_have_happened=True)))
        assert (type(copy), copy.message, copy.details, copy.may_have_happened) == (cls, "text", {"key": b"k"}, True)


def test_type_checkers_find_each_error_among_the_exported_names():
    source = Path(raftkv.__file__).read_text()
    assert not [cls for cls in errors.all_codes().values() if f'"{cls.__name__}",' not in source]
