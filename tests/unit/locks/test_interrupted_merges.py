"""`publish(keep=...)` deletes only what nobody needs, and `undo` keeps the records true, wherever they are interrupted.

Two pointers, foreign files and pinned results share one folder. SEEDS=N runs more seeds.
"""

import os
import random
from contextlib import suppress

import pytest

from raftkv.errors import InvalidRequest, LockLost, OutcomeUnknown, PreconditionFailed
from raftkv.locks import merge_records, pointer, publishing, undoing
from tests.unit.locks.merge_team import Team, content, fail

FOREIGN = {"latest.1.0123456789ab-01234567", ".latest.1.0123456789ab-01234567.deleted", "latest", "notes"}


class Killed(BaseException):
    pass


class Scene:
    """Causes a fault at one step. In a pause, the lock is broken and others go on; in an overlap, they ignore it."""

    def __init__(self, own, fault, seed):
        self.team, self.fault, self.chance = own, fault, random.Random(seed)
        self.other = Team(own.kv, own.folder, "b/latest")
        self.steps_left = -1
        for name in FOREIGN:
            (own.folder / name).touch()
        self.spared = FOREIGN | {self.other.publish().name for _ in range(2)}
        self.pinned = None
        self.published = set()

    def reach(self, *, is_answer=False):
        self.steps_left -= 1
        if self.steps_left != 0:
            return
        if self.fault == "kill":
            raise Killed
        if self.fault == "no answer":
            if is_answer:
                raise OutcomeUnknown("no answer")
            return
        if self.fault == "pause":
            self.team.kv.delete_prefix("first/")
        for _ in range(self.chance.randint(1, 4)):
            self.do_anything("second")

    def do_anything(self, lock):
        own = self.team
        match self.chance.choice(["publish", "publish", "fail", "undo", "without keep", "pin"]):
            case "publish":
                own.publish(own.fresh(self.chance.randint(1, 2)), lock=lock)
            case "fail":
                with suppress(ValueError):
                    own.publish(merge=fail, lock=lock)
            case "undo":
                with suppress(InvalidRequest):
                    own.undo(self.chance.choice(list(own.kept)), lock=lock)
            case "without keep":
                self.spared.add(own.publish(keep=None, lock=lock).name)
            case "pin":
                self.pinned = own.kv.get_text(own.key)
                os.symlink(self.pinned, own.folder / "next-pin")
                os.replace(own.folder / "next-pin", own.folder / "pin")
        self.check()

    def check(self):
        own = self.team
        own.check()
        assert self.spared <= own.files
        # A reader finds all of each result that is needed, and never a part of any other.
        self.published = (self.published & own.files) | set(own.kept) | ({self.pinned} - {None})
        for name in self.published:
            content(own.folder / name)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "2"))))
@pytest.mark.parametrize("fault", ["kill", "no answer", "pause", "overlap"])
@pytest.mark.parametrize("action", ["publish", "undo"])
def test_a_fault_at_each_request_and_file_operation(team, monkeypatch, action, fault, seed):
    team.keep = 1 + seed % 3
    scene, while_valid = Scene(team, fault, seed), pointer.while_valid

    def interrupted(client, held, what, attempt):
        async def request():
            scene.reach()
            result = await attempt()
            scene.reach(is_answer=True)
            return result

        return while_valid(client, held, what, request)

    def stepped(function):
        return lambda *args, **options: (scene.reach(), function(*args, **options))[1]

    team.reach = scene.reach
    for module in (merge_records, publishing, undoing):  # so that the calls below need several transactions
        monkeypatch.setattr(module, "RECORDS_MAX", 2)
    monkeypatch.setattr(pointer, "while_valid", interrupted)
    monkeypatch.setattr(os, "fsync", lambda _: scene.reach())
    for name in ("rename", "rmdir", "unlink", "scandir"):
        monkeypatch.setattr(os, name, stepped(getattr(os, name)))
    errors = {"kill": (Killed,), "no answer": ()}.get(fault, (LockLost, PreconditionFailed, InvalidRequest, OSError))
    team.publish()
    for step in range(1, 200):
        scene.do_anything("lock")
        inputs = team.fresh(4)
        team.publish(inputs[:1])
        if action == "undo":
            team.publish(inputs[:2], keep=3)
            team.publish(inputs, keep=3)
        scene.steps_left = step
        with suppress(*errors):
            team.undo(inputs[1], lock="first") if action == "undo" else team.publish(inputs, lock="first")
        was_reached, scene.steps_left = scene.steps_left <= 0, -1
        scene.check()
        if action == "undo" and fault in ("kill", "no answer"):
            assert team.undo(inputs[1]) == inputs[1:]
            assert team.current[-1] == inputs[0]
        assert set(inputs) <= set(content(team.publish(inputs)))
        scene.check()
        if not was_reached:
            break
    assert 8 < step < 199

    # Nothing has leaked: only the kept results and the files of others remain.
    (team.folder / "pin").unlink(missing_ok=True)
    for _ in range(team.keep + 1):
        team.publish()
    scene.other.check()
    assert team.files == scene.spared | set(team.kept)
    assert len(team.kept) == team.keep + 1
