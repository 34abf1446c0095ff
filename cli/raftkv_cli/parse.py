"""Parses the command line. It does not use argparse, which alone takes a fifth of the time of a `raftkv get`.

Global options can come before or after the verb. `--name value` and `--name=value` are the same, and `--` ends the
options. A word such as -5 is an argument, because no option looks like a number. If an option whose value is a list or
a map is repeated, the values are merged. For other options the last value wins, unless the `Option` says otherwise.
"""

from typing import Any, Iterable, Mapping, NamedTuple, Sequence

from raftkv_cli.call import Call
from raftkv_cli.settings import DEFAULT_ENDPOINTS
from raftkv_cli.spec import Action, Argument, OneOf, Option, UsageError, Verb, converted, positive_seconds, split_list

OUTPUTS = ("value", "table", "json")
OUTPUT_HABITS = {"simple": "value"}
"""The names that etcdctl has for these formats."""
OUTPUT = Option(
    "--output", f"output format: {', '.join(OUTPUTS)}", "FORMAT", "-o", OneOf(*OUTPUTS, habits=OUTPUT_HABITS)
)
GLOBAL_OPTIONS = (
    Option(
        "--endpoints",
        f"client addresses of members; one must be up (RAFTKV_ENDPOINTS, default {DEFAULT_ENDPOINTS})",
        "HOST:PORT,...",
        if_repeated="last counts",  # the addresses of two clusters must not be mixed
    ),
    Option("--cluster-name", "fail if the cluster has another name (RAFTKV_CLUSTER_NAME)", "NAME"),
    Option("--user", "log in as this user; prompts for a missing password (RAFTKV_USER)", "NAME[:PASSWORD]"),
    Option("--password", "password of --user (RAFTKV_PASSWORD)", "PASSWORD"),
    Option("--cacert", "use TLS and verify the members' certificates with this CA (RAFTKV_CACERT)", "FILE"),
    Option("--cert", "client certificate, for members that require one (RAFTKV_CERT)", "FILE"),
    Option("--key", "private key of --cert (RAFTKV_KEY)", "FILE"),
    Option("--insecure-skip-tls-verify", "use TLS without verifying certificates (testing only)"),
    Option(
        "--timeout",
        "maximum time for one request (default 5, or 30 while the cluster starts)",
        "SECONDS",
        convert=positive_seconds,
    ),
    OUTPUT,
)
HELP = Option("--help", "show this help", short="-h")
ACTION_ARGUMENTS_MAX = 4
"""No action takes more arguments than this. If there are more, the words after -- were meant as a command."""
NEVER_EMPTY = frozenset({"NAME", "ROLE", "ID"})
"""Arguments of actions that must not be empty. An empty value usually comes from an unset shell variable."""


class ParsedArgs(NamedTuple):
    """Option values by name, the arguments, and the unparsed rest."""

    options: dict[str, Any]
    arguments: list[str]
    rest: list[str]


def parse_args(
    words: Sequence[str], options: Sequence[Option], *, stop_at_argument: bool = False, takes_command: bool = False
) -> ParsedArgs:
    """Separates options and arguments. With `takes_command`, the words after `--` are the rest. Raises UsageError."""
    table = option_table(options)
    values: dict[str, Any] = {}
    texts: dict[str, list[str]] = {}
    arguments: list[str] = []
    position = 0
    while position < len(words):
        word = words[position]
        position += 1
        if not is_option(word):
            arguments.append(word)
            if stop_at_argument:
                break
        elif word == "--" and takes_command:
            if position == len(words):
                raise UsageError("there is no command after --")  # an empty variable must not mean "without a command"
            break
        elif word == "--":
            arguments.extend(words[position:])
            position = len(words)
        else:
            try:
                option, inline = find_option(word, table)
            except UsageError as error:
                if takes_command and len(arguments) > 1:
                    raise UsageError(f"{error}; the options of a command stand after --") from None
                raise
            if not option.metavar:
                values[option.name] = no_value(option, inline)
                continue
            if inline is None:
                if arguments and arguments[0] in option.bare_in and not is_value(option, words[position:]):
                    values[option.name] = None
                    continue
                if position == len(words):
                    raise UsageError(f"{option.name} needs a value ({option.metavar})")
                inline = words[position]
                position += 1
            value = converted(option.name, inline, option.convert)
            values[option.name] = [*values.get(option.name, ()), value] if option.repeats else value
            texts.setdefault(option.name, []).append(inline)
    # Merge repeated options last. Whether a value is a list can depend on the action, which may follow its options.
    for name, given in texts.items():
        if len(given) > 1 and (text := merged(table[name], given, arguments[0] if arguments else "")) is not None:
            values[name] = converted(name, text, table[name].convert)
    return ParsedArgs(values, arguments, list(words[position:]))


def merged(option: Option, texts: Sequence[str], action: str) -> str | None:
    """Joins the values of a repeated list or map option into one text. Returns None for other options.

    Raises UsageError if the values conflict.
    """
    texts, separator = list(dict.fromkeys(texts)), option.separator(action)
    if option.if_repeated == "refuse" and len(texts) > 1:
        raise UsageError(f"{option.name} is given as {texts[0]!r} and as {texts[1]!r}: give only one")
    if option.if_repeated != "merge lists" or not separator:
        return None
    if "=" in option.metavar:
        without_conflict(option.name, (pair for text in texts for pair in entries(text, separator).items()))
    return separator.join(texts)


def entries(text: str, separator: str) -> dict[str, str]:
    """Splits `a=1,b=2` or `ann:a=1,b=2;bob:a=3` into values by full name, such as `ann:a`.

    The verb checks the syntax.
    """
    found = {}
    for group in split_list(text, ";") if separator == ";" else [text]:
        owner, colon, rest = group.partition(":") if separator == ";" else ("", "", group)
        for part in split_list(rest):
            name, _, value = part.partition("=")
            found[owner + colon + name] = value
    return found


def without_conflict(option: str, pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Converts the pairs to a dict. Raises UsageError if a name has two different values."""
    found: dict[str, str] = {}
    for name, value in pairs:
        if found.setdefault(name, value) != value:
            raise UsageError(f"{option} gives {name!r} two different values: give only one")
    return found


def is_option(word: str) -> bool:
    return len(word) > 1 and word[0] == "-" and not word[1].isdigit()


def is_value(option: Option, following: Sequence[str]) -> bool:
    """Whether the next word is a value of the option."""
    try:
        option.convert(following[0])
    except (ValueError, IndexError):
        return False
    return True


def option_table(options: Sequence[Option]) -> dict[str, Option]:
    table = {option.name: option for option in options}
    assert len(table) == len(options), "option names are unique"
    table.update({option.short: option for option in options if option.short})
    return table


def find_option(word: str, table: Mapping[str, Option]) -> tuple[Option, str | None]:
    """Returns the option that a word names, and its value if the word contains one."""
    if word.startswith("--"):
        name, equals, value = word.partition("=")
        inline = value if equals else None
    else:
        name, inline = word[:2], word[2:].removeprefix("=") or None
        if name not in table and not translated_option(name, "") and len(word) > 2:  # -prefix, as in consul
            return find_long_option(word, table)
    option = table.get(name) or table.get(translated_option(name, ""))
    if option is None:
        raise UsageError(f"unknown option {name}{suggestion(name, table)}")
    return option, inline


def translated_option(name: str, default: str) -> str:
    """Returns raftkv's name for an option of another tool, or `default`."""
    from raftkv_cli.habits import OPTIONS

    return OPTIONS.get(name, default)


def find_long_option(word: str, table: Mapping[str, Option]) -> tuple[Option, str | None]:
    """As find_option, for a long option with one dash."""
    name, equals, value = word.partition("=")
    option = table.get(translated_option(name, f"-{name}"))
    if option is None:
        advice = suggestion(f"-{name}", table)
        # Do not echo a word such as -pSECRET.
        raise UsageError(f"unknown option {name if advice else name[:2]}{advice}")
    return option, value if equals else None


def no_value(option: Option, inline: str | None) -> bool:
    if inline not in (None, "true"):
        raise UsageError(f"{option.name} takes no value, but got {inline!r}")
    return True


def bind_arguments(
    words: Sequence[str], arguments: Sequence[Argument], *, takes_command: bool = False, name: str = ""
) -> dict[str, str]:
    """Returns the arguments of the verb `name` by their names.

    Raises UsageError if one is missing or if there are too many.
    """
    bound = {argument.name: word for argument, word in zip(arguments, words, strict=False)}
    for argument in arguments:
        if argument.required and argument.name not in bound:
            raise UsageError(f"{argument.name} is missing: {argument.help}")
    if len(words) > len(arguments):
        from raftkv_cli.habits import SEVERAL_KEYS_ADVICE

        advice = (
            "write -- before a command"
            if takes_command
            else SEVERAL_KEYS_ADVICE.get(name, "quote a value that has spaces")
        )
        raise UsageError(f"unexpected argument {words[len(arguments)]!r} ({advice})")
    return bound


def bind_action(call: Call, actions: Mapping[str, Action]) -> Action:
    """Finds the action, checks the call against it, and gives the arguments the action's names. Raises UsageError."""
    name, *words = call.arguments.values()
    action = actions.get(name)
    if action is None:
        raise UsageError(f"unknown action {name!r}{suggestion(name, actions)}: {', '.join(actions)}")
    if call.rest and not action.command:  # after --, a value can start with a dash
        words, call.rest = [*words, *call.rest], ()
        if len(words) > ACTION_ARGUMENTS_MAX:
            raise UsageError(f"{name} does not run a command")
    wanted = (*action.needs, *action.may_have)
    if len(words) < len(action.needs):
        raise UsageError(f"{name} needs {action.needs[len(words)]}")
    if len(words) > len(wanted):
        # The message does not quote the arguments, because one of them can be a password.
        advice = " (write -- before a command)" if action.command else ""
        raise UsageError(
            f"{name} takes {' '.join(wanted) or 'no arguments'}, but {len(words)} arguments were given{advice}"
        )
    call.arguments = {"ACTION": name, **dict(zip(wanted, words, strict=False))}
    for argument in wanted:
        if argument in NEVER_EMPTY and call.arguments.get(argument) == "":
            raise UsageError(f"{argument} is empty")
    for option in call.options:
        if option in options_of_others(action, actions):
            raise UsageError(f"{option} is not an option of {name}")
    return action


def options_of_others(action: Action, actions: Mapping[str, Action]) -> set[str]:
    """Returns the options that other actions of the verb accept, but this action does not."""
    return {option for other in actions.values() for option in other.options} - {*action.options}


def verb_options(verb: Verb) -> tuple[Option, ...]:
    """Returns all options of a verb. Its own options replace global ones of the same name."""
    own = {option.name for option in verb.options}
    shared = GLOBAL_OPTIONS if verb.uses_cluster else (OUTPUT,)
    return (*verb.options, *(option for option in shared if option.name not in own), HELP)


def suggestion(word: str, known: Iterable[str]) -> str:
    """Returns `; did you mean X?`, or an empty text. Imports difflib late because only typing errors need it."""
    from difflib import get_close_matches

    # Compare the names without their dashes, which would make any two short options look similar.
    names = {name.lstrip("-"): name for name in known}
    matches = get_close_matches(word.lstrip("-"), names, n=1, cutoff=0.6)
    return f"; did you mean {names[matches[0]]}?" if matches else ""
