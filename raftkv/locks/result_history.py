"""The history of a pointer: its latest results with their inputs. It alone decides what `keep` may delete.

Every merge writes it, so it also shows when something else has moved the pointer, and what `undo` has to take out.
It is JSON in the key `raftkv.results/POINTER`, and obeys these rules:

1. With `keep`, a draft's name is entered before the file exists. Its parts are entered when it is published.
2. A transaction moves a name to the trash before the file is deleted. Commits and undos require an unchanged history,
   so they cannot reach that name any more. A process may thus finish its deletions at any time, also without the lock.
3. In doubt, the history gives up all its files, which then stay for ever.
4. A result that was published without `keep` is listed, but is never deleted.

This module makes no request. pointer.py reads and writes the key.
"""

import json
import os
from dataclasses import dataclass, field, replace
from typing import Final, Sequence

from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.errors import InvalidRequest
from raftkv.locks.result_deletion import has_remains, needs_neighbours
from raftkv.locks.result_names import stem_of

KEY_PREFIX: Final = b"raftkv.results/"
_FORMAT: Final = 1
_RECHECKED: Final = 20
"""So many names stay in the trash although their files are gone, because a paused merge may yet create its draft."""
_REMAINS_MAX: Final = 1000
"""So many pinned or undeletable results stay in the trash. Older ones are forgotten, and never deleted."""
_DROPPED_UNDONE_MAX: Final = 500
_SUFFIXES_OF_DRAFTS: Final = (".data", "_data", ".npy", ".npz", ".part", ".partial", ".temp", ".tmp")
"""What programs append to a path, for its weights or while they write it."""
_LISTED_MAX: Final = 100
_LISTED_CHARACTERS_MAX: Final = 64 * 1024
"""Of the merges without `keep`, so many are listed, with inputs of this total length. Each merge writes the list."""


@dataclass
class Result:
    name: str
    inputs: list[str] | None
    """The keys that record its merge, as `as_text` gives them. None if the pointer was moved without the history."""
    is_own: bool = False
    """Whether it may be deleted when it is old."""
    undone_by: str = ""
    """The argument of the `undo` that has taken it out, if any."""
    parts: list[str] = field(default_factory=list)
    """The files beside it that are deleted with it (result_parts.py)."""

    def dump(self) -> dict[str, object]:
        return {name: value for name, value in vars(self).items() if name != "parts" or value}


@dataclass
class History:
    results: list[Result] = field(default_factory=list)
    """The oldest first. The last one that is not undone is the current one."""
    draft: str = ""
    """The name of the latest merge that has begun, until it is published."""
    trash: list[str] = field(default_factory=list)
    dropped_undone: list[str] = field(default_factory=list)
    """The latest undone results that have left `results`. An import can bring their records back."""
    written_as: list[object] = field(default_factory=list)
    """The cluster's id, the key and its version at the last write. The id is "" unless there were files to delete."""
    warning: str = ""
    """What the user has to know about files that were given up since the last write. It is not stored."""

    @classmethod
    def load(cls, key: bytes, value: bytes) -> "History":
        try:
            fields = json.loads(value)
            if fields["format"] != _FORMAT:
                raise ValueError
            results = [Result(**each) for each in fields["results"]]
            return cls(
                results, fields["draft"], fields["trash"], fields.get("dropped_undone", []), fields["written_as"]
            )
        except (ValueError, KeyError, TypeError):
            raise InvalidRequest(
                f"{as_text(key)!r} is no history of results that this version can read: upgrade raftkv here, or "
                "delete that key, after which the results that it lists are never deleted"
            ) from None

    def check_origin(self, stored: KeyValue, cluster_id: str) -> None:
        """A restore changes the cluster's id, a copy has another key, and any other write raises the key's version."""
        if self.written_as != [cluster_id, as_text(stored.key), stored.version]:
            # Its draft may have been published since, and its results may be in use in the original cluster.
            self._give_up("the history was restored, imported or copied")

    def dump(self, cluster_id: str, key: bytes, version: int) -> bytes:
        """The value for the write that gives `key` this version."""
        fields = {
            "format": _FORMAT,
            "written_as": [cluster_id, as_text(key), version],
            "results": [each.dump() for each in self.results],
            "draft": self.draft,
            "trash": self.trash,
            "dropped_undone": self.dropped_undone,
        }
        return json.dumps(fields, separators=(",", ":")).encode()

    @property
    def live(self) -> list[Result]:
        """The current result and those from which it was made, the oldest first."""
        return [each for each in self.results if not each.undone_by]

    @property
    def last(self) -> Result | None:
        """The result that the last merge or undo has left in the pointer."""
        return next((each for each in reversed(self.results) if not each.undone_by), None)

    @property
    def last_parts(self) -> list[str]:
        return last.parts if (last := self.last) else []

    @property
    def undone_names(self) -> set[str]:
        return {*self.dropped_undone, *(each.name for each in self.results if each.undone_by)}

    @property
    def has_files(self) -> bool:
        """Whether it lists anything that `keep` may delete."""
        return bool(self.draft or self.trash) or any(each.is_own for each in self.results)

    def find(self, name: str) -> Result | None:
        return next((each for each in self.results if each.name == name), None)

    def live_after(self, name: str) -> list[Result]:
        """The live results after this one, or all of them if it is none of them."""
        live = self.live
        return live[next((index + 1 for index, each in enumerate(live) if each.name == name), 0) :]

    def continues(self, other: "History") -> bool:
        """Whether this history knows the last result of the other, so that it can replace the other."""
        return other.last is None or self.find(other.last.name) is not None

    def follow(self, folder: str, current: str | None) -> None:
        """Take note of the pointer's value, and give up what its result may need. This blocks."""
        last = self.last
        if current is None:
            if last is not None:
                self._give_up("the pointer was deleted")
                self.results = []
            return
        if listed := self.find(current):
            listed.undone_by = ""
        else:
            if os.path.basename(current) != current or current in (self.draft, *self.trash):
                self._give_up(f"the pointer was set to {current!r}")
            self.results.append(Result(current, None))
        self.results.sort(key=lambda each: each.name == current)  # After an undo, it must outlast the undone results.
        for name in {last.name if last else current, current} if self.has_files else ():
            try:
                if needs_neighbours(folder, name):
                    self._give_up(f"{name} has a symbolic link to other files of the folder, or to nothing")
            except OSError as error:
                self._give_up(f"{name} could not be searched for symbolic links ({error})")

    def begin(self, folder: str, draft: str, keep: int) -> None:
        """Move the last draft and all but `keep` results to the trash, and enter a new draft. This blocks."""
        remains = [name for name in self.trash[:-_RECHECKED] if has_remains(folder, name)]
        expired = [name for each in self.results[:-keep] if each.is_own for name in (each.name, *each.parts)]
        self.trash = [*remains[-_REMAINS_MAX:], *self.trash[-_RECHECKED:], *self._files_of_draft(folder), *expired]
        self._keep_only(self.results[-keep:])
        self.draft = draft

    def with_published(self, name: str, records: Sequence[bytes], parts: Sequence[str] = ()) -> "History":
        """The history that the commit of a result writes. With `keep`, that is the draft."""
        inputs = [as_text(each) for each in records]
        if name == self.draft:
            return replace(self, results=[*self.results, Result(name, inputs, True, "", list(parts))], draft="")
        kept_count = max((index + 1 for index, each in enumerate(self.results) if each.is_own), default=0)
        others = _latest([*self.results[kept_count:], Result(name, inputs)])
        published = replace(self)
        published._keep_only([*self.results[:kept_count], *others])
        return published

    def _keep_only(self, results: list[Result]) -> None:
        names = {each.name for each in results}
        dropped = [each.name for each in self.results if each.undone_by and each.name not in names]
        self.dropped_undone = [*self.dropped_undone, *dropped][-_DROPPED_UNDONE_MAX:]
        self.results = results

    def _files_of_draft(self, folder: str) -> list[str]:
        """A failed merge could not enter its parts. They have usual names, or are named as those of the last result."""
        if not self.draft:
            return []
        like_last = [each.replace(stem_of(each), stem_of(self.draft), 1) for each in self.last_parts]
        parts = dict.fromkeys([*like_last, *(self.draft + suffix for suffix in _SUFFIXES_OF_DRAFTS)])
        return [self.draft, *(each for each in parts if has_remains(folder, each))]

    def _give_up(self, reason: str) -> None:
        own = [each.name for each in self.results if each.is_own]
        if own or self.draft:
            newest = own[-1] if own else self.draft
            self.warning = f"`keep` will never delete {newest} or earlier results and drafts, because {reason}"
        for each in self.results:
            each.is_own = False
        self.draft = ""
        self.trash = []


def _latest(results: list[Result]) -> list[Result]:
    """Drop the oldest results beyond the limits. The inputs of the last one always stay."""
    room, first = _LISTED_CHARACTERS_MAX, len(results) - 1
    while first > 0 and len(results) - first <= _LISTED_MAX and room > 0:
        room -= sum(map(len, results[first].inputs or ()))
        first -= 1
    # An undo can return to the first one. It must not go further, because merges are missing before it.
    return [replace(results[first], inputs=None), *results[first + 1 :]] if first else results


def as_text(key: bytes) -> str:
    """A key as the history and `undo` have it. Unlike `os.fsdecode`, this is the same in every locale."""
    return key.decode(errors="surrogateescape")


def as_key(key: Bytes) -> bytes:
    """The reverse of `as_text`, so that `publish` accepts every input that `undo` returns."""
    return key.encode(errors="surrogateescape") if isinstance(key, str) else as_bytes(key)
