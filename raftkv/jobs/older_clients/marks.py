"""Tells the documents and index entries of older clients from those of this version.

Clients up to version 0.3.1 do not know the index by state. A document that was written together with its entry has a
mark in its JSON white space. Those clients drop the mark when they encode the document again, which lets indexes.py
find the jobs that they have changed.
"""

from typing import Final

from raftkv.client.results import KeyValue
from raftkv.jobs.storage.keys import ANY_END, INDEXED

UNMARKED_ENTRY: Final = b""
"""The value that clients up to version 0.3.0 write instead of INDEXED."""

# Both prefixes have the same length, so the mark cannot make a document too large. The marked prefix sorts first.
_PLAIN: Final = b'{"attempt": '
_MARKED: Final = b'{ "attempt":'


def marked(document: bytes) -> bytes:
    """Add the mark to a document. Write the result only in a transaction that also has the job's index entries."""
    assert document.startswith(_PLAIN), "the fields of a document are sorted"
    return _MARKED + document[len(_PLAIN) :]


def is_marked(document: bytes) -> bool:
    return document.startswith(_MARKED)


def may_lack_entry(document: KeyValue) -> bool:
    """Whether a document may lack its index entry, decided without decoding it.

    Most jobs have succeeded, and need no entry. The state is near the end of a document, because only the number of
    workers follows it.
    """
    return not is_marked(document.value) and b'"state": "succeeded", "workers": ' not in document.value[-60:]


def is_own_entry(entry: KeyValue, *, is_named_by_job: bool) -> bool:
    """Whether a key that is named like an entry in `s/` or `w/` really is an entry of this queue.

    Any program may write an empty value, so such a key counts only with `is_named_by_job`, which says that a decoded
    job refers to it.
    """
    return not entry.lease and (
        entry.value == INDEXED or (is_named_by_job and entry.value in (UNMARKED_ENTRY, ANY_END))
    )
