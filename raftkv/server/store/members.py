"""The cluster record: id, name, replicated settings, alarms, and what each member has published about itself.

The Raft configuration belongs to the consensus core. The last applied one is kept here as bytes, so that it is
committed with the data and included in snapshots. A member is recorded before a configuration contains it, so that the
others know its address. Its record is removed when a configuration no longer contains it, and its id is never used
again.
"""

from typing import Any, Final

import msgpack

from raftkv.common.units import NodeId
from raftkv.errors import IncarnationMismatch, InvalidRequest
from raftkv.server.raft.configurations import decode_configuration
from raftkv.wire.admin_layouts import (
    CreateClusterCommand,
    ForgetMemberCommand,
    PublishMemberCommand,
    RecordMemberCommand,
    SetAlarmCommand,
)
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import PRIORITY_MAX, Command
from raftkv.wire.rows import MemberRecord
from raftkv.wire.settings import Settings, settings_from
from raftkv.wire.versions import FIRST_FORMAT

_MEMBERS_MAX: Final = 1000
_REMOVED_MAX: Final = 1000  # At most this many ids of former members are kept. The oldest are dropped first.
_NAME_BYTES_MAX: Final = 1024
_INT64_MAX: Final = 2**63 - 1

OVER_QUOTA: Final = 0  # The kind of alarm that a member raises and clears itself. Clients see it as NOSPACE.


class Cluster:
    """The cluster record. `cluster_id` is 0 until CREATE_CLUSTER is applied."""

    def __init__(self, settings: Settings) -> None:
        self.cluster_id = 0
        self.cluster_name = ""
        self.settings = settings
        self.format = FIRST_FORMAT  # The format version of the store (wire/versions.py).
        self.members: dict[NodeId, MemberRecord] = {}
        self.removed: dict[NodeId, None] = {}  # ids of former members, in the order of their removal
        # Pairs of member id and alarm kind. The kind is OVER_QUOTA, or one that an operator has raised.
        self.alarms: set[tuple[int, int]] = set()
        self.downgrade = ""  # The target version of an announced downgrade, or empty.
        self.configuration = b""  # data of the last applied ENTRY_CONFIGURATION; empty before the first one

    def create(self, command: Command) -> None:
        """Apply CREATE_CLUSTER. A duplicate is ignored: a new leader may propose one before it has applied the first.

        Raises InvalidRequest.
        """
        if len(command) not in (5, 6):
            raise InvalidRequest(f"CREATE_CLUSTER must have 5 or 6 items, not {len(command)}")
        create = CreateClusterCommand(*command)
        cluster_id, name, members = create.cluster_id, create.cluster_name, create.members
        if type(cluster_id) is not int or not 0 < cluster_id <= _INT64_MAX or not _is_text(name):
            raise InvalidRequest("CREATE_CLUSTER needs an id above 0 and a name")
        if type(members) is not list or len(members) > _MEMBERS_MAX or not all(map(_is_initial_member, members)):
            raise InvalidRequest("CREATE_CLUSTER must list members as id, name and peer address")
        settings = self.settings
        if len(command) == 6:
            given = settings_from(create.settings)
            if given is None:
                raise InvalidRequest("the settings in CREATE_CLUSTER must map names to integers above 0")
            settings = given
        if self.cluster_id:
            return
        self.cluster_id, self.cluster_name, self.settings = cluster_id, name, settings
        for node_id, member_name, peer_address in members:
            self.members.setdefault(node_id, _member(node_id, member_name, None, "", peer_address, ""))

    def publish(self, command: Command) -> None:
        """PUBLISH_MEMBER: a member's name, addresses and version.

        Raises InvalidRequest, or IncarnationMismatch if its disk was replaced.
        """
        if len(command) not in (8, 9):
            raise InvalidRequest(f"PUBLISH_MEMBER must have 8 or 9 items, not {len(command)}")
        given = PublishMemberCommand(*command)
        node_id, name, incarnation, priority = given.node_id, given.name, given.incarnation, given.priority
        client_address, peer_address, version = given.client_address, given.peer_address, given.version
        if type(priority) is not int or not 0 <= priority <= PRIORITY_MAX:
            raise InvalidRequest(f"the priority must be an integer from 0 to {PRIORITY_MAX}")
        if not _is_node_id(node_id) or not all(map(_is_text, (name, client_address, peer_address, version))):
            raise InvalidRequest("PUBLISH_MEMBER needs an id above 0 and texts")
        if not _is_incarnation(incarnation):
            raise InvalidRequest("the incarnation must be an integer, text or bytes")
        self._check_can_add(node_id)
        known = self.members.get(node_id)
        if known is not None and known["incarnation"] not in (None, incarnation):
            raise IncarnationMismatch(details={"id": node_id, "name": known["name"]})
        self.members[node_id] = record = _member(node_id, name, incarnation, client_address, peer_address, version)
        record["priority"] = priority
        if known is not None:
            record["pending"], record["wants_vote"] = known["pending"], known["wants_vote"]

    def record(self, command: Command) -> None:
        """RECORD_MEMBER: record a node before it is added, or a member's new address. Raises InvalidRequest."""
        if len(command) != 6:
            raise InvalidRequest(f"RECORD_MEMBER must have 6 items, not {len(command)}")
        given = RecordMemberCommand(*command)
        node_id, name, peer_address, wants_vote = given.node_id, given.name, given.peer_address, given.wants_vote
        if not _is_node_id(node_id) or not _is_text(name) or not _is_text(peer_address) or type(wants_vote) is not bool:
            raise InvalidRequest("RECORD_MEMBER needs an id above 0, two texts and a flag")
        self._check_can_add(node_id)
        if any(name and other["name"] == name and other["id"] != node_id for other in self.members.values()):
            raise InvalidRequest(f"the name {name!r} is taken by another member")
        record = self.members.setdefault(node_id, _member(node_id, name, None, "", peer_address, "", pending=True))
        record["peer_address"], record["wants_vote"] = peer_address, wants_vote
        # An existing name stays. A member that was added by address alone gets its name here.
        record["name"] = record["name"] or name

    def forget(self, command: Command) -> None:
        """FORGET_MEMBER: delete the record of a node that was never in a configuration. Raises InvalidRequest."""
        if len(command) != 3 or not _is_node_id(node_id := ForgetMemberCommand(*command).node_id):
            raise InvalidRequest("FORGET_MEMBER needs an id above 0")
        record = self.members.get(node_id)
        if record is None or not record["pending"]:
            raise InvalidRequest(f"there is no pending record of member {node_id}")
        self._remove(node_id)

    def set_alarm(self, command: Command) -> None:
        """SET_ALARM: record whether a member's store is over its quota.

        Ignored for a removed member. Raises InvalidRequest.
        """
        alarm = SetAlarmCommand(*command) if len(command) == 4 else None
        if alarm is None or not _is_node_id(alarm.node_id) or type(alarm.on) is not bool:
            raise InvalidRequest("SET_ALARM needs an id above 0 and a flag")
        node_id, on = alarm.node_id, alarm.on
        if on and node_id in self.members:
            self.alarms.add((node_id, OVER_QUOTA))
        elif not on:
            self.alarms.discard((node_id, OVER_QUOTA))

    def over_quota(self) -> list[NodeId]:
        """The members whose store is over its quota, sorted."""
        return sorted(node_id for node_id, kind in self.alarms if kind == OVER_QUOTA)

    def operator_alarms(self) -> list[tuple[int, int]]:
        """Member id and kind of each alarm that an operator has raised, sorted."""
        return sorted(alarm for alarm in self.alarms if alarm[1] != OVER_QUOTA)

    def alarm_names(self, kind: int) -> list[str]:
        """The names of the members with an alarm of this kind."""
        return sorted(self.name_of(node_id) for node_id, its_kind in self.all_alarms() if its_kind == kind)

    def all_alarms(self) -> list[tuple[int, int]]:
        """Member id and kind of every alarm as clients see it, sorted."""
        return sorted({(node_id, NOSPACE if kind == OVER_QUOTA else kind) for node_id, kind in self.alarms})

    def raise_alarm(self, member: int, kind: int, on: bool) -> bool:
        """Apply a validated ALARM: raise or clear an alarm. Returns False if there was nothing to clear.

        Clearing NOSPACE also removes the OVER_QUOTA alarm that the member has raised itself. The member raises it again
        if its store is still over the quota.
        """
        alarm = (member, kind)
        if on:
            self.alarms.add(alarm)
            return True
        was_raised = alarm in self.all_alarms()
        self.alarms.discard(alarm)
        if kind == NOSPACE:
            self.alarms.discard((member, OVER_QUOTA))
        return was_raised

    def announce_downgrade(self, target: str) -> bool:
        """Announce a downgrade to the version `target`, or cancel it if `target` is empty.

        Returns False if a downgrade is already announced, or there is none to cancel.
        """
        if bool(target) == bool(self.downgrade):
            return False
        self.downgrade = target
        return True

    def name_of(self, node_id: int) -> str:
        """The member's name for messages, or else its id in hex. The id may be unknown: an alarm can name any id."""
        member = self.members.get(node_id)
        return (member["name"] if member is not None else "") or f"{node_id:x}"

    def configure(self, data: bytes) -> None:
        """Apply a configuration: its nodes become members, and members that it no longer contains are removed."""
        self.configuration = data
        configuration = decode_configuration(data)
        present = configuration.members() | configuration.learners_next
        # The ids are sorted so that all members remove them in the same order. The dict's own order can differ on a
        # member that has loaded a snapshot.
        for node_id in sorted(self.members):
            record = self.members[node_id]
            if node_id in present:
                record["pending"] = False
                record["wants_vote"] = record["wants_vote"] and node_id not in configuration.voters
            elif not record["pending"]:
                self._remove(node_id)

    def reset_to_new_cluster(
        self, cluster_id: int, cluster_name: str, node_id: NodeId, name: str, peer_address: str, configuration: bytes
    ) -> None:
        """Reset the cluster's id, name and membership to those of a new one-member cluster. The settings stay."""
        self.removed.update(dict.fromkeys(self.members))
        self.cluster_id, self.cluster_name, self.configuration = cluster_id, cluster_name, configuration
        self.alarms.clear()
        self.downgrade = ""
        self.members = {node_id: _member(node_id, name, None, "", peer_address, "")}

    def _remove(self, node_id: NodeId) -> None:
        del self.members[node_id]
        self.alarms.discard((node_id, OVER_QUOTA))
        self.removed[node_id] = None
        if len(self.removed) > _REMOVED_MAX:
            del self.removed[next(iter(self.removed))]

    def _check_can_add(self, node_id: NodeId) -> None:
        if node_id in self.removed:
            raise InvalidRequest(f"member {node_id} was removed from the cluster")
        if node_id not in self.members and len(self.members) >= _MEMBERS_MAX:
            raise InvalidRequest(f"a cluster has at most {_MEMBERS_MAX} members")

    def pack(self) -> bytes:
        """Serialize the cluster record. The bytes must be equal on all members, because their checksum is compared."""
        members = [self.members[node_id] for node_id in sorted(self.members)]
        raised = self.operator_alarms()
        # The last fields are omitted until they are used, so that a stored record keeps its bytes.
        later: list[Any] = []
        if self.format > FIRST_FORMAT:
            later = [raised, self.downgrade, self.format]
        elif raised or self.downgrade:
            later = [raised, self.downgrade]
        packed: bytes = msgpack.packb(
            [
                self.cluster_id,
                self.cluster_name,
                self.settings.to_items(),
                members,
                self.configuration,
                list(self.removed),
                self.over_quota(),
                *later,
            ],
            use_bin_type=True,
        )
        return packed


def unpack_cluster(data: bytes) -> Cluster:
    """The inverse of Cluster.pack."""
    cluster_id, name, settings_items, members, configuration, removed, full, *later = msgpack.unpackb(data)
    settings = settings_from(settings_items)
    assert settings is not None, "packed settings are valid"
    cluster = Cluster(settings)
    cluster.cluster_id, cluster.cluster_name, cluster.configuration = cluster_id, name, configuration
    cluster.members = {member["id"]: member for member in members}
    cluster.removed = dict.fromkeys(removed)
    raised, cluster.downgrade = later[:2] or ([], "")
    cluster.format = later[2] if len(later) > 2 else FIRST_FORMAT
    cluster.alarms = {(member, kind) for member, kind in raised} | {(member, OVER_QUOTA) for member in full}
    return cluster


def _member(
    node_id: NodeId,
    name: str,
    incarnation: Any,
    client_address: str,
    peer_address: str,
    version: str,
    *,
    pending: bool = False,
) -> MemberRecord:
    return {
        "id": node_id,
        "name": name,
        "address": client_address,
        "peer_address": peer_address,
        "version": version,
        "priority": 0,
        "incarnation": incarnation,
        "pending": pending,
        "wants_vote": False,
    }


def _is_node_id(value: Any) -> bool:
    return type(value) is int and 0 < value <= _INT64_MAX


def _is_text(value: Any) -> bool:
    return type(value) is str and len(value) <= _NAME_BYTES_MAX and value.isprintable()


def _is_incarnation(value: Any) -> bool:
    if type(value) is int:
        return 0 <= value <= _INT64_MAX
    return type(value) in (str, bytes) and len(value) <= _NAME_BYTES_MAX


def _is_initial_member(item: Any) -> bool:
    return type(item) is list and len(item) == 3 and _is_node_id(item[0]) and _is_text(item[1]) and _is_text(item[2])
