"""The encoding of a job as a JSON document, which other programs can read.

Every document has the FIRST_FIELDS, and no others. The later fields up to version 0.4.0 are stored in reserved labels
(older_clients/documents.py), and those of all further releases in the one label FIELDS_LABEL.
"""

import json
from functools import lru_cache
from json.encoder import encode_basestring as _text
from operator import itemgetter
from typing import Any, Final, Iterable, Mapping

from raftkv.jobs.older_clients.documents import (
    LATER_FIELDS,
    reserved_labels,
    restore_fields,
    stored_workers,
)

FIRST_FIELDS: Final = (
    *("attempt", "attempts_max", "dead", "error", "history", "id", "labels", "order", "owners", "payload"),
    *("priority", "progress", "result", "run_limit", "state", "workers"),
)
FIELDS_LABEL: Final = "raftkv+fields"
"""The label for the fields that releases after 0.4.0 add, as the text of one JSON object.

A client must write back each field in it that it does not know. Versions 0.5.0 and 0.6.0 know none.
Clients up to version 0.4.0 preserve it as an ordinary label.
"""
UNKNOWN_FIELDS: Final = "_unknown_fields"
"""The name of the text with the other fields among the `vars` of a job. It is not a field of the dataclass."""
RESERVED_LABELS: Final = frozenset({*LATER_FIELDS, FIELDS_LABEL})

_LATER: Final = frozenset[str]().union(*LATER_FIELDS.values())
_KNOWN: Final = _LATER.union(FIRST_FIELDS)
_common_values: Final = itemgetter("attempt", "attempts_max", "dead", "priority", "run_limit", "state")
as_json: Final = json.JSONEncoder(ensure_ascii=False, sort_keys=True, check_circular=False).encode


@lru_cache(maxsize=256, typed=True)
def _common_parts(*values: object) -> tuple[str, str, str]:
    """The parts of a document with the fields that have the same few values in most jobs."""
    attempt, attempts_max, dead, priority, run_limit, state, workers = map(as_json, values)
    return (
        f'{{"attempt": {attempt}, "attempts_max": {attempts_max}, "dead": {dead}, "error": ',
        f', "priority": {priority}, "progress": ',
        f', "run_limit": {run_limit}, "state": {state}, "workers": {workers}}}',
    )


class Codec:
    """Encodes and decodes the documents of jobs that store the fields with these names."""

    def __init__(self, names: Iterable[str]) -> None:
        self.label_fields: Final = tuple(name for name in names if name not in _KNOWN)
        """The fields in FIELDS_LABEL that this version knows. Each is stored only if it is not empty."""
        self._later_values: Final = itemgetter(*_LATER, *self.label_fields)

    def encode(self, job: Mapping[str, Any], history: str = "") -> bytes:
        """The document for the `vars` of a job, whatever its size. `history` is its history as JSON, if at hand.

        The result equals `as_json` of a dict with these fields, which is slower.
        """
        labels, payload, workers = job["labels"], job["payload"], job["workers"]
        in_label = job.get(UNKNOWN_FIELDS)
        if any(self._later_values(job)) or job["priority_before"] is not None:
            labels, workers = labels | reserved_labels(job), stored_workers(job)
            if known := {name: job[name] for name in self.label_fields if job[name]}:
                in_label = as_json(json.loads(in_label or "{}") | known)
        if in_label:
            labels = {**labels, FIELDS_LABEL: in_label}
        head, middle, tail = _common_parts(*_common_values(job), workers)
        # Python represents bytes that are not UTF-8 as lone surrogates. backslashreplace writes them as JSON escapes.
        return (
            f'{head}{_text(job["error"])}, "history": {history or as_json(job["history"])}, "id": {_text(job["id"])}, '
            f'"labels": {as_json(labels) if labels else "{}"}, "order": {job["order"]:d}, '
            f'"owners": [{", ".join(map(_text, job["owners"]))}], '
            f'"payload": {_text(payload) if type(payload) is str else as_json(payload)}{middle}'
            f'{_text(job["progress"])}, "result": {_text(job["result"])}{tail}'
        ).encode("utf-8", "backslashreplace")

    def decode(self, data: bytes) -> dict[str, Any]:
        """The fields in a document, by name. See `find_job` for the errors if the data is something else."""
        document: dict[str, Any] = json.loads(data)
        if not (_KNOWN.issuperset(document) and "state" in document and isinstance(document["labels"], dict)):
            raise TypeError("a job has a state and no unknown fields, and its labels are a JSON object")
        has_texts = type(document["progress"]) is type(document["result"]) is type(document["error"]) is str
        if document["labels"] or document["workers"] != 1 or not has_texts:
            restore_fields(document)
            if FIELDS_LABEL in document["labels"]:
                document |= self._fields_in(document["labels"].pop(FIELDS_LABEL))
        return document

    def _fields_in(self, text: str) -> dict[str, Any]:
        """The known fields in the text of FIELDS_LABEL, and the others as UNKNOWN_FIELDS."""
        try:
            found = json.loads(text)
        except ValueError:  # the label was not reserved up to version 0.4.0
            found = None
        if not isinstance(found, dict) or found.keys().isdisjoint(self.label_fields):
            return {UNKNOWN_FIELDS: text}
        known = {name: found.pop(name) for name in self.label_fields if name in found}
        return known | ({UNKNOWN_FIELDS: as_json(found)} if found else {})
