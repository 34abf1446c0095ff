"""A team that merges into one pointer. Each result is a folder with two files, which both list its inputs."""

import itertools
import json
import os
import re
from pathlib import Path

from raftkv import Put
from raftkv.locks.result_names import fresh_name


def content(path):
    first, second = (Path(path, each).read_text().split() for each in "xy")
    assert first == second
    return first


def fail(old, new, todo):
    os.mkdir(new)
    Path(new, "x").touch()
    raise ValueError


def touch(old, new, todo):
    Path(new).touch()


class Team:
    def __init__(self, kv, folder, key="a/latest", keep=2):
        self.kv, self.folder, self.key, self.keep = kv, folder, key, keep
        self.history_key = f"raftkv.results/{key}"
        self.reach = lambda: None
        """Called before each file that a merge writes."""
        self._numbers = itertools.count()

    def add(self, old, new, todo):
        text = " ".join([*(content(old) if old else []), *todo])
        for each in "xy":
            self.reach()
            os.makedirs(new, exist_ok=True)
            Path(new, each).write_text(text)

    def fresh(self, count=1):
        return [f"merged/{self.key}/{next(self._numbers):04}" for _ in range(count)]

    def publish(self, inputs=None, merge=None, lock="lock", **options):
        options = {"keep": self.keep, "inputs": inputs or self.fresh(), **options}
        with self.kv.lock(lock) as held:
            return Path(held.publish(self.key, merge or self.add, folder=self.folder, **options))

    def publish_without_history(self, inputs=None, **_):
        """Merges as 0.10.0 has done without `keep`."""
        inputs, previous = inputs or self.fresh(), self.kv.get_text(self.key)
        with self.kv.lock("lock") as held:
            name = re.sub(r"\.[0-9a-f]{12}", ".0123456789ab", fresh_name(self.key.encode(), held.token, previous))
            self.add(previous and self.folder / previous, self.folder / name, inputs)
            records = [Put(each, f"{name}\n{self.key}") for each in inputs]
            self.kv.txn().then(Put(self.key, name), *records).commit()
        return self.folder / name

    def undo(self, bad, lock="lock"):
        with self.kv.lock(lock) as held:
            return held.undo(self.key, bad, folder=self.folder)

    @property
    def current(self):
        return content(self.folder / self.kv.get_text(self.key))

    @property
    def files(self):
        return set(os.listdir(self.folder))

    @property
    def kept(self):
        """The results in the history, each with whether it was undone."""
        results = json.loads(self.kv.get(self.history_key))["results"]
        return {each["name"]: bool(each["undone_by"]) for each in results}

    def check(self):
        """The result has exactly the recorded inputs, each of them once."""
        records = [each.key.decode() for each in self.kv.get_prefix(f"merged/{self.key}/")]
        assert sorted(self.current) == records
