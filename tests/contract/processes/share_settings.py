"""The settings of members for the tests of users' shares."""

from tests.contract.support import ENVIRONMENT


def settings(**limits: int) -> dict[str, str]:
    return {**ENVIRONMENT, **{f"RAFTKV_LIMITS_{name.upper()}": str(value) for name, value in limits.items()}}
