"""A new verb or action fails here until the tests state which permission it needs."""

from raftkv_cli.verbs import VERBS, load_verb
from tests.support.verb_permissions import ROWS, WITHOUT_A_CLUSTER


def all_commands() -> list[str]:
    found: list[str] = []
    for verb in map(load_verb, VERBS):
        found += [f"{verb.name} {action}" for action in (*verb.actions, *verb.aliases)] or [verb.name]
    return found


def test_every_command_has_a_row():
    assert {*ROWS} | WITHOUT_A_CLUSTER == {*all_commands()}, "update tests/support/verb_permissions.py"
