"""A job's document: its bytes, the fields of later releases, and the jobs that are decoded from it."""

import copy
import inspect
import json
import pickle
import re
from dataclasses import asdict, fields, replace

import pytest

from raftkv.client.results import KeyValue
from raftkv.errors import InvalidRequest
from raftkv.jobs.model.document import FIELDS_LABEL, FIRST_FIELDS, RESERVED_LABELS
from raftkv.jobs.model.job import CODEC, Job, find_job, replaced, size_bytes_max, unpack_job
from raftkv.jobs.model.options import NewJob
from raftkv.jobs.older_clients.documents import LATER_FIELDS

UNKNOWN = '{"deadline": 7, "näme": ["x"]}'
PLAIN = (
    b'{"attempt": 0, "attempts_max": 3, "dead": false, "error": "", "history": [], "id": "a", "labels": {}, '
    b'"order": 0, "owners": [], "payload": "x", "priority": 0, "progress": "", "result": "", "run_limit": 0.0, '
    b'"state": "submitted", "workers": 1}'
)
SAMPLES = {str: 'ä"\\\n\udc80😀', int: 2, float: 1.5, bool: True, list: ["b"], dict: {"b": "ä"}, type(None): 0}
"""For the type of each default, another value."""


def decoded(document):
    return unpack_job(KeyValue(b"k", 1, 0, 1, 0, document))


def with_unknown_fields(document):
    parsed = json.loads(document)
    parsed["labels"][FIELDS_LABEL] = UNKNOWN
    return json.dumps(parsed).encode()


@pytest.mark.parametrize(
    ("options", "labels"),
    [
        ({}, {}),
        ({"keep": 2.0, "needs": ["ä"]}, {"raftkv": '{"keep": 2.0, "needs": ["\\u00e4"]}'}),
        ({"priority_before": 0}, {"raftkv+": '{"priority_before": 0}'}),
        ({"cron": "* * * * *"}, {"raftkv": '{"every": 1000000000000.0}', "raftkv++": '{"cron": "* * * * *"}'}),
    ],
)
def test_the_bytes_are_those_of_earlier_releases(options, labels):
    assert Job("a", "x", **options).pack() == PLAIN.replace(b"{}", json.dumps(labels).encode())


@pytest.mark.parametrize("name", [each.name for each in fields(Job) if each.name != "revision"])
def test_each_field_is_stored_once_and_comes_back(name):
    later = [each for names in LATER_FIELDS.values() for each in names]
    assert [*FIRST_FIELDS, *CODEC.label_fields, *later].count(name) == 1
    job = replace(Job("a", "x"), **{name: SAMPLES[type(getattr(Job("a", "x"), name))]})
    document = job.pack()
    assert decoded(document) == job
    assert decoded(document).pack() == document
    expected = json.dumps(json.loads(document), ensure_ascii=False, sort_keys=True)
    assert document == expected.encode("utf-8", "backslashreplace")
    assert len(document) <= size_bytes_max(job)


@pytest.mark.parametrize("value", [1, True, 1.0, 2.5, float("inf")], ids=repr)
@pytest.mark.parametrize("name", ["attempts_max", "priority", "run_limit"])
def test_a_number_that_version_0_1_did_not_check_is_written_back_as_it_was(name, value):
    document = json.dumps(json.loads(PLAIN) | {name: value}).encode()
    assert decoded(document).pack() == document


@pytest.mark.parametrize("name", ["id", "payload", "state", "labels", "workers", "result", "revision", "colour"])
def test_a_document_without_a_needed_field_or_with_an_unknown_one_is_no_job(name):
    document = json.loads(PLAIN)
    if document.pop(name, None) is None:
        document[name] = 1
    assert find_job(KeyValue(b"k", 1, 1, 1, 0, json.dumps(document).encode())) is None


def test_a_decoded_job_behaves_as_one_that_was_built():
    job, built = decoded(PLAIN), Job("a", "x")
    assert pickle.loads(pickle.dumps(job)) == copy.copy(job) == copy.deepcopy(job) == replace(job) == built
    assert (repr(job), asdict(job)) == (repr(built), asdict(built))
    # orjson and msgspec read `__dict__` instead of the fields, and msgspec refuses a class with an InitVar.
    assert [*vars(job).items()] == [*vars(built).items()] == [*asdict(built).items()]
    assert [*inspect.signature(Job).parameters] == [*vars(job)]


def test_decoded_jobs_share_no_list_or_dict():
    one, other = decoded(PLAIN), decoded(PLAIN)
    for name in (name for name, value in asdict(Job("a", "x")).items() if isinstance(value, (list, dict))):
        assert getattr(one, name) is getattr(one, name) is not getattr(other, name)


@pytest.mark.parametrize("options", [{}, {"labels": {"a": "b"}, "keep": 1.0}])
def test_unknown_fields_are_hidden_and_survive_copies(options):
    known = Job("a", "x", **options)
    job = decoded(with_unknown_fields(known.pack()))
    assert (job, repr(job), asdict(job)) == (known, repr(known), asdict(known))
    assert job.is_same(known)
    for each in (replaced(job, order=1), copy.copy(job), copy.deepcopy(job), pickle.loads(pickle.dumps(job))):
        assert json.loads(each.pack())["labels"][FIELDS_LABEL] == UNKNOWN
    assert size_bytes_max(job) > size_bytes_max(known) + len(UNKNOWN)


@pytest.mark.parametrize(("text", "sigterm"), [('{"deadline": 7, "sigterm": "all"}', "all"), ("x", ""), ("[1]", "")])
def test_known_fields_share_their_label_with_whatever_else_it_has(text, sigterm):
    document = PLAIN.replace(b"{}", json.dumps({FIELDS_LABEL: text}).encode())
    assert (decoded(document).sigterm, decoded(document).pack()) == (sigterm, document)


def test_the_job_queue_does_not_copy_jobs_in_a_way_that_drops_unknown_fields(project):
    uses_replace = re.compile(r"from dataclasses import .*\breplace\b|dataclasses\.replace\(")
    sources = [*(project / "raftkv/jobs").rglob("*.py")]
    assert sources and [path.name for path in sources if uses_replace.search(path.read_text())] == []


async def test_unknown_fields_survive_the_life_of_a_job(kv, jobs):
    await jobs.submit("x", job_id="first", hold=True)
    await jobs.submit("x", job_id="a", attempts=2, follows=["first"], labels={"a": "b"})
    await kv.put("jobs/j/a", with_unknown_fields(await kv.get("jobs/j/a")))
    await jobs.prioritize("a", 5)
    await jobs.cancel("first")
    await (await jobs.claim(0)).fail("once")
    await jobs.cancel("a")
    await jobs.retry("a")
    claim = await jobs.claim(0)
    await claim.heartbeat("half")
    await claim.complete("done")
    job = await jobs.show("a")
    assert (job.state, job.labels) == ("succeeded", {"a": "b"})
    assert json.loads(await kv.get("jobs/j/a"))["labels"][FIELDS_LABEL] == UNKNOWN


@pytest.mark.parametrize("label", sorted(RESERVED_LABELS))
def test_a_reserved_label_is_refused(label):
    with pytest.raises(InvalidRequest, match="reserved"):
        NewJob("x", labels={label: "{}"}).made("a")
