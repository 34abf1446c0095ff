"""The values that a release has returned behave as they did, and its pickles load with the same content.

Each values-X.Y.json is made by record_values.py. As with the surface, additions are allowed, recordings are not edited,
and CORRECTED says why a result that was wrong has changed.
"""

import base64
import json
import pickle
from pathlib import Path

import pytest

import raftkv

from .record_values import behaviour, content, values

HERE = Path(__file__).parent


def release_of(path):
    """As numbers, because "0.10" sorts before "0.9"."""
    return [int(number) for number in path.stem.split("-")[1].split(".")]


RECORDINGS = {path.stem: json.loads(path.read_text()) for path in sorted(HERE.glob("values-*.json"), key=release_of)}

CORRECTED = {
    ("values-0.4", "RangeResult, empty", "truth"): "`if kv.range(...):` was always true",
    ("values-0.4", "DeleteResult, empty", "truth"): "`if kv.delete_range(...):` was always true",
    ("values-0.4", "TxnResult, failed", "truth"): "`if txn.commit():` was always true",
}
NAMES = {"vars", "asdict"}
"""These operations give names, to which others may be added."""


def changed_operations(release, name, value):
    now = behaviour(value)
    return {
        operation
        for operation, old in RECORDINGS[release][name]["behaviour"].items()
        if not (
            set(old.split()) <= set(now.get(operation, "").split()) if operation in NAMES else old == now.get(operation)
        )
    }


def corrected_operations(release, name):
    return {operation for *value, operation in CORRECTED if value == [release, name]}


@pytest.mark.parametrize(
    ("release", "name"), [(release, name) for release in RECORDINGS for name in RECORDINGS[release]]
)
def test_a_pickle_of_a_release_loads_and_behaves_as_it_did(release, name):
    recorded = RECORDINGS[release][name]
    value = pickle.loads(base64.b64decode(recorded["pickle"]))
    type_name = name.partition(",")[0]
    assert type(value) is getattr(raftkv, type_name) if type_name in dir(raftkv) else type(value).__name__ == type_name
    assert content(value).items() >= recorded["content"].items()
    assert changed_operations(release, name, value) == corrected_operations(release, name)
    assert content(pickle.loads(pickle.dumps(value))) == content(value)
    if {"vars", "asdict"} <= behaviour(value).keys():
        assert behaviour(value)["vars"] == behaviour(value)["asdict"]


@pytest.mark.integration
def test_returned_values_behave_as_in_each_release():
    returned = values()
    for release, recording in RECORDINGS.items():
        changed = {name: changed_operations(release, name, returned[name]) for name in recording}
        assert changed == {name: corrected_operations(release, name) for name in recording}, release


def test_the_newest_recording_has_each_value_type_of_its_surface():
    release, recording = [*RECORDINGS.items()][-1]
    surface = max(HERE.glob("surface-*.json"), key=release_of)
    assert release == surface.stem.replace("surface", "values")
    types = json.loads(surface.read_text())["library"]["types"]
    # The surface also has what examples/ imports to start local members.
    tuples = {name for name in types if "unpacks" in types[name]} - {"Layout", "MemberPlace"}
    assert tuples | {"Job", "NewJob", "JobSummary"} <= recording.keys()
