"""Records the events of a watch, and reads the history to compare them with."""

import threading

import raftkv
from tests.support.waiting import wait_until

Heard = tuple[int, str, bytes, bytes]


class Watcher:
    """A blocking client that watches in a thread and notes what it hears, and when."""

    def __init__(self, endpoints: str, prefix: str = "", start_revision: int = 0) -> None:
        self.heard: list[Heard] = []
        self.error: BaseException | None = None
        self._client = raftkv.Client(endpoints)
        self._watch = self._client.watch(prefix=prefix, start_revision=start_revision)
        self._watch.started()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            for batch in self._watch.batches():
                assert {event.revision for event in batch.events} == {batch.revision}
                self.heard += [(event.revision, event.type, event.key, event.value) for event in batch.events]
        except BaseException as error:
            self.error = error

    def wait_for(self, key: bytes) -> None:
        """Until it has heard of the key."""

        def found() -> bool:
            assert self.error is None, repr(self.error)
            return any(heard[2] == key for heard in self.heard)

        wait_until(found, f"the watch to hear of {key!r}", seen=lambda: len(self.heard))

    def close(self) -> None:
        self._watch.close()
        self._thread.join(10)
        assert not self._thread.is_alive()
        self._client.close()


def history(endpoints: str, start_revision: int, last: bytes) -> list[Heard]:
    """The same from a watch that was never disturbed, all of it out of history."""
    watcher = Watcher(endpoints, start_revision=start_revision)
    try:
        watcher.wait_for(last)
        return list(watcher.heard)
    finally:
        watcher.close()


def put(endpoints: str, key: str, value: str = "x") -> int:
    with raftkv.Client(endpoints, timeout=20.0) as kv:
        return kv.put(key, value).revision
