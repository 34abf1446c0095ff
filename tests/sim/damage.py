"""What happens to the log of one machine behind the member's back, and the check that a repair destroys none of it.

There are two kinds. After `rot` and `damage_tail`, the member may lack entries, so at most a minority is in that state
at a time. After `damage_old_frame` and `copy_without_deleting` it has everything, so these may hit all members at once.
"""

from random import Random
from typing import TYPE_CHECKING

from raftkv.server.wal import frame, mark
from raftkv.server.wal.segment import DAMAGED_SUFFIX, parse_name

if TYPE_CHECKING:
    from .machine import Machine
    from .process import Process

LOG_DIRECTORY = "/log"


class Damage:
    def __init__(self, machine: "Machine", random: Random) -> None:
        self._machine, self._disk, self._random = machine, machine.disk, random
        self._checks = machine.world.checks
        self._first_copy: dict[str, bytes] | None = None
        self._damaged_in_life = 0
        self.repairs = 0  # after which it had to get entries or a store from others

    def segments(self) -> dict[str, bytes]:
        """The content of each segment by its path, oldest first."""
        files = self._disk.files()
        names = {path: parse_name(path.removeprefix(f"{LOG_DIRECTORY}/")) for path in sorted(files)}
        return {path: files[path] for path, name in names.items() if name and name[0] != mark.SEQUENCE}

    def _frames(self) -> list[tuple[str, int, frame.Frame]]:
        """Path and offset of each frame, up to the first bad one of its segment."""
        frames = []
        for path, data in self.segments().items():
            offset = 0
            while (found := frame.decode(memoryview(data), offset)) is not None:
                frames.append((path, offset, found))
                offset = found.end
        return frames

    # Damage that may take entries.

    def rot(self) -> None:
        """Flip a bit anywhere in the log of a member that was killed, or damage more of it."""
        path, offset, found = self._random.choice(self._frames()[:-1])  # the last one may not be durable
        bit = self._random.randrange(8 * offset, 8 * found.end)
        for distance in self._random.choice(((0,), (0, 3, 17, 40))):
            self._disk.flip_bit(path, min(bit + distance, 8 * found.end - 1))
        self._may_lack_entries()

    def can_rot(self) -> bool:
        return len(self._frames()) > 1

    def damage_tail(self, frames: int = 1) -> None:
        """Overwrite what was synced last."""
        for path, offset, found in self._frames()[-frames:]:
            begin = offset + (frame.HEADER_BYTES if frames == 1 else 0)
            self._disk.damage(path, begin, b"\xa5" * (found.end - begin))
        self._may_lack_entries()

    def count_frames(self) -> int:
        return len(self._frames())

    def _may_lack_entries(self) -> None:
        self._damaged_in_life = self._machine.lives
        self._checks.allow_rot(self._machine.node_id)

    def note_progress(self, process: "Process") -> None:
        """A member that has everything again is no longer one of the damaged minority, and can be damaged again."""
        node_id = self._machine.node_id
        if (
            node_id in self._checks.rotten
            and self._machine.lives > self._damaged_in_life
            and not process.raft.lacks_before
        ):
            self._checks.rotten.remove(node_id)
            self.repairs += 1

    # Damage that takes nothing.

    def damage_old_frame(self) -> bool:
        """Overwrite a part of a frame whose entries are all in the store. False: there is none."""
        applied_index = self._machine.keyspace.applied_index()
        frames = self._frames()[:-1]
        first_indexes = [
            (number, record[0].index)
            for number, (_, _, found) in enumerate(frames)
            for record in frame.decode_records(found.body)
            if type(record) is list
        ]
        old_frames = max((number for number, index in first_indexes if index <= applied_index), default=0)
        if not old_frames:
            return False
        path, offset, found = self._random.choice(frames[:old_frames])
        self._disk.damage(path, self._random.randrange(offset, found.end - 15), b"\xa5" * 16)
        return True

    def tear_next_frame(self) -> None:
        """As a power loss during one more sync, of which the last sector is missing. It would have a single set bit."""
        path, _, last = self._frames()[-1]
        sector_bytes = self._disk.sector_bytes
        record = b"x" * (sector_bytes - (last.end + frame.HEADER_BYTES) % sector_bytes) + b"\x01"
        header, body, _ = frame.encode([record], batch=last.batch + 1, offset=last.end, seed=last.checksum)
        self._disk.damage(path, last.end, header + body[: len(record) - 1])

    def copy_without_deleting(self) -> None:
        """As `rsync` twice without `--delete`: the second call brings back the segments that were deleted since the
        first.
        """
        if self._first_copy is None:
            self._first_copy = self.segments()
            return
        for path in sorted(self._first_copy.keys() - self.segments().keys()):
            self._disk.put(path, self._first_copy[path])
        self._first_copy = None

    # The check.

    def check_kept(self, before: dict[str, bytes]) -> None:
        """After a start that met damage: no segment is gone, and those of a member that may lack entries are as they
        were.
        """
        observed, files = self._machine.observed, self._disk.files()
        if not observed.met_damage:
            return
        is_waiting = observed.waits_for_others
        for path, data in before.items():
            if files.get(path) != data and (is_waiting or files.get(path + DAMAGED_SUFFIX) != data):
                self._checks.violate(f"{self._machine.name} has changed {path} before others had what it lacks")
