"""The history of a pointer, for `Lock.publish(keep=...)` and `Lock.undo`. It alone decides what may be deleted.

It is JSON in the key `raftkv.results/POINTER`, and obeys these rules:

1. A draft's name is entered before the file exists. So no name has to be taken from a listing of the folder.
2. A transaction moves a name to the trash before the file is deleted. Commits and undos require an unchanged history,
   so they cannot reach that name any more. A process may thus finish its deletions at any time, also without the lock.
3. In doubt, the history gives up all its files, which then stay for ever.
4. A result that was published without the history is listed, so that `undo` can return to it, but is never deleted.

This module makes no request. pointer.py reads and writes the key.
"""

import json
import os
from dataclasses import asdict, dataclass, field
from typing import Final, Sequence

from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import Bytes, as_bytes
from raftkv.errors import InvalidRequest
from raftkv.locks.result_deletion import has_remains, needs_neighbours

KEY_PREFIX: Final = b"raftkv.results/"
_FORMAT: Final = 1
_RECHECKED: Final = 20
"""So many names stay in the trash although their files are gone, because a paused merge may yet create its draft."""
_REMAINS_MAX: Final = 1000
"""So many pinned or undeletable results stay in the trash. Older ones are forgotten, and never deleted."""


@dataclass
class Result:
    name: str
    inputs: list[str] | None
    """The keys that record its merge, as `as_text` gives them. None if the pointer was moved without the history."""
    is_own: bool = False
    """Whether it may be deleted when it is old."""
    undone_by: str = ""
    """The argument of the `undo` that has taken it out, if any."""


@dataclass
class History:
    results: list[Result] = field(default_factory=list)
    """The oldest first. The last one that is not undone is the current one."""
    draft: str = ""
    """The name of the latest merge that has begun, until it is published."""
    trash: list[str] = field(default_factory=list)
    warning: str = ""
    """What the user has to know about files that were given up since the last write. It is not stored."""

    @classmethod
    def load(cls, stored: KeyValue | None, cluster_id: str) -> "History":
        if stored is None:
            return cls()
        try:
            fields = json.loads(stored.value)
            if fields["format"] != _FORMAT:
                raise ValueError
            history = cls([Result(**each) for each in fields["results"]], fields["draft"], fields["trash"])
            written_as = fields["written_as"]
        except (ValueError, KeyError, TypeError):
            raise InvalidRequest(
                f"{as_text(stored.key)!r} is no history of results that this version can read: upgrade raftkv here, or "
                "delete that key, after which the results that it lists are never deleted"
            ) from None
        # A restore changes the cluster's id, a copy has another key, and any other write raises the key's version.
        if written_as != [cluster_id, as_text(stored.key), stored.version]:
            # Its draft may have been published since, and its results may be in use in the original cluster.
            history._give_up("the history was restored, imported or copied")
        return history

    def dump(self, cluster_id: str, key: bytes, version: int) -> bytes:
        """The value for the write that gives `key` this version."""
        fields = {
            "format": _FORMAT,
            "written_as": [cluster_id, as_text(key), version],
            "results": [asdict(each) for each in self.results],
            "draft": self.draft,
            "trash": self.trash,
        }
        return json.dumps(fields, separators=(",", ":")).encode()

    @property
    def live(self) -> list[Result]:
        """The current result and those from which it was made, the oldest first."""
        return [each for each in self.results if not each.undone_by]

    def is_set_back(self, current: str) -> bool:
        """Whether a plain write has set the pointer to an earlier or undone result, which its records do not match."""
        return any(each.name == current for each in self.results) and current != self.live[-1].name

    def begin(self, folder: str, current: str | None, draft: str, keep: int) -> None:
        """Move the last draft and all but `keep` results to the trash, and enter a new draft. This blocks.

        `current` is the pointer's value.
        """
        self._follow(folder, current)
        remains = [name for name in self.trash[:-_RECHECKED] if has_remains(folder, name)]
        failed = [self.draft] if self.draft else []
        expired = [each.name for each in self.results[:-keep] if each.is_own]
        self.trash = [*remains[-_REMAINS_MAX:], *self.trash[-_RECHECKED:], *failed, *expired]
        self.results = self.results[-keep:]
        self.draft = draft

    def with_draft_published(self, records: Sequence[bytes]) -> "History":
        """The history that the commit of the draft writes."""
        result = Result(self.draft, [as_text(each) for each in records], is_own=True)
        return History([*self.results, result], "", self.trash)

    def _follow(self, folder: str, current: str | None) -> None:
        """Take note of where the pointer is, and give up what its result may need."""
        last = self.live[-1].name if self.results else None
        self.results.sort(key=lambda each: each.name == last)  # After an undo, it must outlast the undone results.
        if current is None:
            if last is not None:
                self._give_up("the pointer was deleted")
                self.results = []
            return
        if current != last:
            if os.path.basename(current) != current or current in (self.draft, *self.trash):
                self._give_up(f"the pointer was set to {current!r}")
            self.results.append(Result(current, None))
        for name in {last or current, current}:
            try:
                if needs_neighbours(folder, name):
                    self._give_up(f"{name} has a symbolic link to other files of the folder, or to nothing")
            except OSError as error:
                self._give_up(f"{name} could not be searched for symbolic links ({error})")

    def _give_up(self, reason: str) -> None:
        own = [each.name for each in self.results if each.is_own]
        if own or self.draft:
            newest = own[-1] if own else self.draft
            self.warning = f"`keep` will never delete {newest} or earlier results and drafts, because {reason}"
        for each in self.results:
            each.is_own = False
        self.draft = ""
        self.trash = []


def as_text(key: bytes) -> str:
    """A key as the history and `undo` have it. Unlike `os.fsdecode`, this is the same in every locale."""
    return key.decode(errors="surrogateescape")


def as_key(key: Bytes) -> bytes:
    """The reverse of `as_text`, so that `publish` accepts every input that `undo` returns."""
    return key.encode(errors="surrogateescape") if isinstance(key, str) else as_bytes(key)
