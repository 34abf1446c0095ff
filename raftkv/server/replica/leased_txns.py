"""The leader turns each LEASED_TXN (wire/leased_txn.py) into a grant and a write, and joins their answers.

Both parts pass the checks of any other write. If the grant is refused, the transaction still runs: either its compares
fail, which needs no lease, or its put fails. A key lease that did not get its key is expired at once. Any other lease
belongs to the client, which revokes it.
"""

from typing import Callable, NamedTuple, Sequence

from raftkv.server.replica.groups import Group
from raftkv.server.replica.ports import StateMachine
from raftkv.server.replica.sink_wrapper import SinkWrapper
from raftkv.wire.commands import LEASED_TXN, OK, Answer, Command, error_of
from raftkv.wire.key_leases import is_key_lease, next_key_lease_id
from raftkv.wire.leased_txn import joined_answer, put_of, split, with_lease


class _Part(NamedTuple):
    """What a command of an expanded group belongs to."""

    position: int  # The position of the client's command in its group.
    is_grant: bool = False
    key_lease: int = 0  # For a write, the key lease that only this attempt can use.


class LeasedTxns:
    """The LEASED_TXNs that this member has taken and not answered yet."""

    def __init__(self, state_machine: StateMachine, expire_if_unused: Callable[[int], None]) -> None:
        self._state_machine = state_machine
        self._expire_if_unused = expire_if_unused
        self._key_leases: set[int] = set()

    def expand(self, group: Group) -> tuple[Group, dict[int, bytes]]:
        """The group to log instead, and the key for each grant of a key lease that was added, by its position."""
        store = self._state_machine.store
        session = store.sessions.get(group.session or b"")
        commands: list[Command] = []
        parts: list[_Part] = []
        keys: dict[int, bytes] = {}
        for position, command in enumerate(group.commands):
            if command[0] != LEASED_TXN:
                commands.append(command)
                parts.append(_Part(position))
                continue
            put, sequence = put_of(command), command[1]
            lease_id, is_for_key = put.lease, is_key_lease(put.lease, put.key)
            is_new = session is None or not (sequence in session.answers or 0 < sequence < session.ack_below)
            if is_for_key and is_new:
                # Each attempt gets an unused id. So it neither inherits an older deadline, nor loses its key when the
                # unused lease of another attempt is expired.
                while lease_id in store.leases or lease_id in self._key_leases:
                    lease_id = next_key_lease_id(lease_id, put.key)
                keys[len(commands)] = put.key
            grant, write = split(command if lease_id == put.lease else with_lease(command, lease_id), lease_id)
            if is_new:
                commands.append(grant)
                parts.append(_Part(position, is_grant=True))
            # A retry also looks after the lease, because the leader that granted it may have failed.
            key_lease = lease_id if is_for_key and lease_id not in self._key_leases else 0
            if key_lease:
                self._key_leases.add(key_lease)
            commands.append(write)
            parts.append(_Part(position, key_lease=key_lease))
        expanded = Group(
            _Expanded(self, group, parts),
            list(range(len(commands))),
            commands,
            deadline_ms=group.deadline_ms,
            size_bytes=group.size_bytes,
            caller=group.caller,
            session=group.session,
            register=group.register,
            ack_below=group.ack_below,
        )
        return expanded, keys

    def finish(self, command: Command, key_lease: int, granted: Answer | None, written: Answer) -> Answer:
        """End one attempt, and return its answer."""
        if key_lease:
            self._key_leases.remove(key_lease)
            if written[0] == OK or not error_of(written).may_have_happened:
                self._expire_if_unused(key_lease)
        return joined_answer(command, granted, written, self._state_machine.store.cluster.settings.lease_ttl_ms_min)


class _Expanded(SinkWrapper):
    """Receives the answers to an expanded group, and answers the client's group."""

    def __init__(self, txns: LeasedTxns, group: Group, parts: list[_Part]) -> None:
        super().__init__(group.sink)
        self._txns = txns
        self._group = group
        self._parts = parts
        self._granted: dict[int, Answer] = {}

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        whole = self._group
        joined: list[Answer] = []
        for number, answer in zip(group.request_ids, answers, strict=True):
            position, is_grant, key_lease = self._parts[number]
            command = whole.commands[position]
            if is_grant:
                self._granted[position] = answer
            elif command[0] == LEASED_TXN:
                joined.append(self._txns.finish(command, key_lease, self._granted.pop(position, None), answer))
            else:
                joined.append(answer)
        if len(joined) == len(whole.commands):
            self._sink.on_answers(whole, joined)
        elif joined:  # The writes were spread over several entries.
            start = self._parts[group.request_ids[0]].position
            self._sink.on_answers(whole.part(start, start + len(joined)), joined)
