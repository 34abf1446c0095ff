"""Generates `raftkv --help` and `raftkv VERB --help` from the specifications of the verbs."""

import re
from itertools import groupby
from shutil import get_terminal_size
from textwrap import fill
from typing import Mapping, Sequence

from raftkv_cli.output import BOLD, coloured
from raftkv_cli.parse import GLOBAL_OPTIONS, HELP, options_of_others
from raftkv_cli.spec import Action, Argument, Option, Verb
from raftkv_cli.verbs import VERBS

WIDTH_MIN, WIDTH_MAX = 60, 100
LEFT_WIDTH_MAX = 30
"""If an option's name is longer than this, its description begins on the next line."""
EXIT_CODES = (
    ("0", "ok"),
    ("1", "refused or failed"),
    ("2", "bad usage"),
    ("3", "not found"),
    ("4", "no quorum or unreachable: nothing was changed"),
    ("5", "outcome unknown: the write may have happened"),
)


def width() -> int:
    """Returns the width of the help: that of the terminal or COLUMNS, or 80 for a pipe, which often feeds a pager."""
    return min(WIDTH_MAX, max(WIDTH_MIN, get_terminal_size((80, 24)).columns))


def overview() -> str:
    """`raftkv --help`."""
    sections = [
        "usage: raftkv [OPTIONS] VERB [ARGUMENTS] [OPTIONS]\n\nA Raft consensus key-value store: daemon, "
        "client and tools.",
        section("verbs", [(name, summary) for name, (_, summary) in VERBS.items()]),
        section("options, before or after the verb", [option_row(option) for option in (*GLOBAL_OPTIONS, HELP)]),
        section("exit codes", EXIT_CODES),
        section(
            "start here",
            [
                ("raftkv dev", "three members on this machine"),
                ("raftkv put greeting hello", "in another terminal"),
                ("raftkv VERB --help", "options and examples of a verb"),
            ],
        ),
    ]
    return page(sections)


def verb_help(verb: Verb) -> str:
    """`raftkv VERB --help`."""
    # NAME3, NAME4 and so on are shown as "...".
    arguments = [argument for argument in verb.arguments if not argument.name[-1].isdigit()]
    more = ["..."] if len(arguments) < len(verb.arguments) else []
    words = ["raftkv", verb.name, *map(argument_word, arguments), *more, "[OPTIONS]"]
    if verb.takes_command:
        words += ["--", "COMMAND", "[ARGUMENTS]"]
    sections = [f"{usage(words)}\n\n{paragraphs(verb.description or verb.summary)}"]
    if arguments:
        sections.append(section("arguments", [(argument.name, argument.help) for argument in arguments]))
    if verb.options:
        sections.append(section("options", [option_row(option) for option in verb.options]))
    if verb.uses_cluster:
        own = {option.name for option in verb.options}
        rows = [option_row(option) for option in (*GLOBAL_OPTIONS, HELP) if option.name not in own]
        sections.append(section("global options", rows))
    return page(sections, verb.examples)


def action_help(verb: Verb, name: str) -> str:
    """Returns the text of `raftkv VERB ACTION --help`: the parts of the verb's help that concern this action."""
    actions, action = verb.actions, verb.actions[name]
    words = [*action.needs, *(f"[{argument}]" for argument in action.may_have), "[OPTIONS]"]
    command = ["--", "COMMAND", "[ARGUMENTS]"] if action.command else []
    sections = [usage(["raftkv", verb.name, name, *words, *command])]
    if description := sentences_about(name, verb.description, actions):
        sections[0] += f"\n\n{paragraphs(description)}"
    meanings = [text_for(name, argument.help, actions) for argument in verb.arguments[1:]]
    rows = [row for row in zip([*action.needs, *action.may_have], meanings, strict=False) if row[1] not in ("", row[0])]
    if rows:
        sections.append(section("arguments", rows))
    options = [option_row(option) for option in verb.options if option.name not in options_of_others(action, actions)]
    rows = [(left, text) for left, right in options if (text := text_for(name, right, actions))]
    if rows:
        sections.append(section("options", rows))
    sections.append(f"`raftkv {verb.name} --help` shows the other actions, and the global options.")
    examples = [example for example in verb.examples if example[0].startswith(f"raftkv {verb.name} {name} ")]
    return page(sections, examples)


def page(sections: list[str], examples: Sequence[tuple[str, str]] = ()) -> str:
    if examples:
        lines = [f"  {command}\n      {meaning}" for command, meaning in examples]
        sections = [*sections, "\n".join([coloured("examples:", BOLD), *lines])]
    return "\n\n".join(sections) + "\n"


def sentences_about(name: str, description: str, actions: Mapping[str, Action]) -> str:
    """Extracts the sentences about the action `name` from a verb's description.

    They run from a sentence that begins with the action's name to the next one that begins with another action's name.
    """
    found, is_about_it = [], False
    for sentence in re.split(r"(?<=[.;]) ", description.replace("\n", " ")):
        word = sentence.partition(" ")[0]
        if word in actions:
            is_about_it = word == name
        if is_about_it:
            found.append(sentence)
    return re.sub(";$", ".", " ".join(found))


def text_for(name: str, text: str, actions: Mapping[str, Action]) -> str:
    """Extracts the parts that apply to the action `name` from a help text such as `submit, list: A; claim: B`.

    Leading parts without a label apply to all actions. The label `others` means all actions that were not named before.
    """
    named: set[str] = set()
    found: list[str] = []
    is_for_it = True
    for part in text.split("; "):
        head, colon, rest = part.partition(": ")
        names = {*head.split(", ")}
        if colon and names <= {*actions, "others"}:
            named |= names
            is_for_it, part = name in names or (names == {"others"} and name not in named), rest
            if is_for_it:
                found.clear()  # a text for this action replaces the general text
        if is_for_it:
            found.append(part)
    return "; ".join(found)


def usage(words: Sequence[str]) -> str:
    return fill(f"usage: {' '.join(words)}", width(), subsequent_indent="    ", break_on_hyphens=False)


def argument_word(argument: Argument) -> str:
    return argument.name if argument.required else f"[{argument.name}]"


def option_row(option: Option) -> tuple[str, str]:
    names = f"{option.short}, {option.name}" if option.short else option.name
    return f"{names} {option.metavar}".rstrip(), option.help


def paragraphs(text: str) -> str:
    """Rewraps paragraphs. Empty and indented lines stay unchanged."""
    parts: list[str] = []
    for stays, group in groupby(text.splitlines(), key=lambda line: not line or line.startswith(" ")):
        lines = list(group)
        parts += lines if stays else [fill(" ".join(lines), width(), break_on_hyphens=False)]
    return "\n".join(parts)


def section(title: str, rows: Sequence[tuple[str, str]]) -> str:
    left_width = max((len(left) for left, _ in rows if len(left) <= LEFT_WIDTH_MAX), default=LEFT_WIDTH_MAX)
    indent = " " * (left_width + 4)
    lines = [coloured(f"{title}:", BOLD)]
    for left, right in rows:
        start = f"  {left:<{left_width}}  "
        if len(left) > left_width:
            lines.append(f"  {left}")
            start = indent
        lines.append(fill(right, width(), initial_indent=start, subsequent_indent=indent, break_on_hyphens=False))
    return "\n".join(lines)
