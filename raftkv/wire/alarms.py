"""Checks the commands ALARM and DOWNGRADE, as far as that is possible without any state.

An alarm raised by ALARM stays until it is cleared. The quota alarm is separate: a member raises and clears it itself
with SET_ALARM. As in etcd, any number is accepted as a member id.
"""

from typing import TYPE_CHECKING, Any, Callable, Final

from raftkv.errors import InvalidRequest
from raftkv.wire.commands import ALARM, DOWNGRADE

if TYPE_CHECKING:  # Importing limits loads dataclasses, which would slow the command line by 10 ms.
    from raftkv.common.limits import Limits
    from raftkv.wire.settings import Settings

NOSPACE: Final = 1
CORRUPT: Final = 2
ALARM_KINDS: Final = (NOSPACE, CORRUPT)

_UINT64_MAX: Final = 2**64 - 1
_VERSION_CHARACTERS_MAX: Final = 64


def _check_alarm(command: list[Any], bounds: "Limits | Settings") -> int:
    if len(command) != 5:
        raise InvalidRequest(f"ALARM must have 5 items, not {len(command)}")
    _, _, member, kind, on = command  # AlarmCommand
    if type(member) is not int or not 0 <= member <= _UINT64_MAX or type(on) is not bool:
        raise InvalidRequest("ALARM needs the id of a member and a flag")
    if kind not in ALARM_KINDS or type(kind) is not int:
        raise InvalidRequest("the kind of an alarm must be 1 (NOSPACE) or 2 (CORRUPT)")
    return 0


def _check_downgrade(command: list[Any], bounds: "Limits | Settings") -> int:
    if len(command) != 3:
        raise InvalidRequest(f"DOWNGRADE must have 3 items, not {len(command)}")
    _, _, version = command  # DowngradeCommand
    if type(version) is not str or len(version) > _VERSION_CHARACTERS_MAX or not version.isprintable():
        raise InvalidRequest("DOWNGRADE needs a version as text")
    return 0


# validate.py merges these checks into its table.
ALARM_CHECKS: Final[dict[int, Callable[[Any, "Limits | Settings"], int]]] = {
    ALARM: _check_alarm,
    DOWNGRADE: _check_downgrade,
}
