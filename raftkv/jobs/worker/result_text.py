"""Turns the result of a job into the text that is stored.

The display text of an array leaves values out, so arrays become JSON lists. They are recognized by `tolist`, without
importing NumPy or PyTorch. A result that JSON cannot hold does not fail its job: the work is done, and many handlers
return a value that nobody reads. A fixed text is stored in its place, so that nobody takes a part for the whole.
"""

import json
import os
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from math import prod
from typing import Any, Final

from raftkv.client.recipes.base.reports import as_text
from raftkv.client.sansio.debug_log import warn
from raftkv.jobs.model.job import DOCUMENT_BYTES_MAX

VALUES_MAX: Final = DOCUMENT_BYTES_MAX // len("0, ")
"""No job has room for more values of arrays."""
TOO_LARGE: Final = "it is too large"
NOT_STORED: Final = "raftkv: the result was not stored, because it is too large or cannot be converted to JSON"


def result_text(job_id: str, result: object) -> tuple[str, bool]:
    """The text to store, and whether arrays, dates or paths were converted for it. This never fails."""
    if result is None or isinstance(result, (str, bytes, bytearray, memoryview, BaseException)):
        return as_text(result), False
    with suppress(Exception):
        return json.dumps(result, ensure_ascii=False), False
    from numbers import Number

    try:
        # A single number, path or date is complete as text, and its readers expect no quotes.
        if isinstance(result, Number) or isinstance(plain := _Conversion().plain(result), str):
            return as_text(result), False
        return json.dumps(plain, ensure_ascii=False), True
    except Exception as error:  # the value's own methods can raise anything
        return not_stored(job_id, as_text(error)), False


def not_stored(job_id: str, cause: str) -> str:
    """Warn that a result cannot be stored whole, and return the text that is stored instead."""
    warn("the result of job %s is not stored (%s): return a small JSON value, or the name of a file", job_id, cause)
    return NOT_STORED


class _Conversion:
    """The conversion of one result. A `default` for `json.dumps` would not get the keys of dicts."""

    def __init__(self) -> None:
        # These are imported late, so that they do not slow the start of the command line.
        from datetime import date, time
        from decimal import Decimal
        from uuid import UUID

        self._times, self._texts = (date, time), (Decimal, Enum, UUID)
        self._values_left = VALUES_MAX

    def plain(self, value: Any) -> object:
        """The value in the types of JSON. Raises TypeError, ValueError and RecursionError."""
        if value is None or isinstance(value, (str, int, float)):
            return value
        if isinstance(value, (list, tuple, set, frozenset)):
            return [self.plain(each) for each in value]
        if is_dataclass(type(value)):
            return {each.name: self.plain(getattr(value, each.name)) for each in fields(value)}
        if isinstance(value, dict):
            # `json.dumps` refuses a tuple as a key with a clearer error than a dict refuses a list.
            items = {key if type(key) is tuple else self.plain(key): self.plain(each) for key, each in value.items()}
            if len(items) < len(value):
                raise ValueError("two keys of a dict have the same text")
            return items
        if isinstance(value, self._times):
            return value.isoformat()
        if isinstance(value, self._texts):
            return str(value)
        if isinstance(value, os.PathLike):
            # The `fspath` of a path in cloud storage can download its file.
            return os.fsdecode(value) if type(value).__str__ is object.__str__ else str(value)
        # `tolist` would drop the keys of a pandas Series.
        if hasattr(type(value), "tolist") and not hasattr(value, "keys"):
            return self.plain(self._values_of(value))
        raise TypeError(f"JSON has no {type(value).__name__}")

    def _values_of(self, array: Any) -> object:
        # The size is checked first, because the weights of a model would not fit into memory as lists.
        self._values_left -= prod(getattr(array, "shape", ()))
        if self._values_left < 0:
            raise ValueError(TOO_LARGE)
        # NumPy's `tolist` can drop the unit of dates (M) and durations (m), and drops the field names of records (V).
        kind = getattr(getattr(array, "dtype", None), "kind", "")
        if kind in ("m", "V"):
            raise TypeError(f"JSON has no {array.dtype}")
        return (array.astype(str) if kind == "M" else array).tolist()
