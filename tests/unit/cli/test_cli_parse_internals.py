"""What holds for each option in the table of verbs. tests/contract/cli has the spellings that users rely on."""

import pytest

from raftkv_cli.parsing.parse import parse_args, verb_options
from raftkv_cli.spec import Verb
from raftkv_cli.verbs import VERBS, load_verb

LISTS = [
    (command, option)
    for verb in map(load_verb, VERBS)
    for command in (verb, *verb.actions.values())
    for option in command.options
    if "," in option.metavar or ";" in option.metavar
]


def value(command, name, *texts):
    words = [word for text in texts for word in (name, text)]
    return parse_args(words, verb_options(command)).options[name]


def test_every_list_and_map_of_every_verb_is_merged():
    assert len(LISTS) > 15
    for verb, option in LISTS:
        form, separator = ("{}:x=1", ";") if ";" in option.metavar else ("{}=1" if "=" in option.metavar else "{}", ",")
        first, second = form.format("a"), form.format("b")
        assert value(verb, option.name, first, second, first) == first + separator + second


@pytest.mark.parametrize("action", ["work", "drain", "reinstate"])
def test_the_queues_of_a_machine_are_merged(action):
    assert value(load_verb("job").action(action), "--queue", "a", "b") == "a,b"


@pytest.mark.parametrize("name", VERBS)
def test_every_verb_of_the_table_loads_and_has_unique_options(name):
    verb = load_verb(name)
    names = [option.name for option in verb_options(verb)]
    assert isinstance(verb, Verb)
    assert len(names) == len(set(names))
    assert all(name.startswith("--") for name in names)


def test_the_syntax_of_consul_for_a_missing_file_gets_advice(bad_usage):
    """This is a guess about the value, and therefore no contract."""
    for value in ("@missing.yaml", "@./missing", "@~/missing", "@/dev/stdin"):
        assert "put KEY - < FILE" in bad_usage("kv", "put", "k", value)
