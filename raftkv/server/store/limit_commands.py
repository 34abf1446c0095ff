"""Applies LIMITS_SET. The rules are in wire/limit_changes.py."""

from raftkv.server.store.state import State
from raftkv.wire.admin_layouts import LimitsSetCommand
from raftkv.wire.commands import OK, Answer, Command
from raftkv.wire.limit_changes import changed
from raftkv.wire.validate import validate
from raftkv.wire.versions import TEAMS_FORMAT


def set_limits(state: State, command: Command) -> Answer:
    """Atomically change the cluster limits that the command names. Creates no revision. Raises InvalidRequest."""
    cluster = state.cluster
    validate(command, cluster.settings)
    settings = changed(cluster.settings, LimitsSetCommand(*command).limits)
    state.upgrade_format(TEAMS_FORMAT)
    cluster.settings = settings
    state.change_cluster()
    return [OK, state.mvcc.revision]
