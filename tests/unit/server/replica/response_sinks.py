"""An sink that writes down how its groups ended."""

from collections.abc import Sequence

from raftkv.errors import RaftKVError
from raftkv.server.replica.groups import SINK_READY, Group
from raftkv.wire.commands import FAILED, GET, PUT, Answer, error_of


class ResponseRecorder:
    def __init__(self) -> None:
        self.answers: list[list[Answer]] = []
        self.errors: list[RaftKVError] = []
        self.sink_state = SINK_READY

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        """`errors`: of groups whose commands all have the same one."""
        if answers[0][0] == FAILED and all(answer is answers[0] for answer in answers):
            self.errors.append(error_of(answers[0]))
        else:
            self.answers.append(list(answers))

    @property
    def ends(self) -> int:
        return len(self.answers) + len(self.errors)


def put_group(
    sink: ResponseRecorder,
    *keys: str,
    deadline_ms: int = 1_000_000,
    size_bytes: int = 100,
    session: bytes | None = None,
) -> Group:
    commands = [[PUT, 0, key.encode(), b"v", 0, 0] for key in keys]
    request_ids = list(range(1, len(keys) + 1))
    return Group(sink, request_ids, commands, size_bytes=size_bytes, deadline_ms=deadline_ms, session=session)


def get_group(sink: ResponseRecorder, *keys: str, deadline_ms: int = 1_000_000) -> Group:
    commands = [[GET, 0, key.encode()] for key in keys]
    return Group(sink, list(range(1, len(keys) + 1)), commands, deadline_ms=deadline_ms)
