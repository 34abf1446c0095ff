"""`raftkv completion bash|zsh|fish`: prints a shell completion script.

The script completes verbs, actions, options, and names that exist in the cluster. It calls `raftkv completion words
LINE...` with the words typed so far, so the script itself never has to change.
"""

import os
from contextlib import suppress
from typing import Any, Mapping, Sequence

from raftkv_cli.call import Call
from raftkv_cli.connection.settings import resolve_settings
from raftkv_cli.output import write_bytes, write_line
from raftkv_cli.parsing.parse import GLOBAL_OPTIONS, action_word, all_options, parse_args
from raftkv_cli.spec import Argument, OneOf, Option, UsageError, Verb
from raftkv_cli.verbs import VERBS, load_verb

SCRIPTS = {
    "bash": """\
_raftkv() {
    local IFS=$'\\n'
    COMPREPLY=($(raftkv completion words -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null))
    local i
    for i in "${!COMPREPLY[@]}"; do COMPREPLY[i]=$(printf %q "${COMPREPLY[i]}"); done
    if [[ "${COMPREPLY[0]-}" == *= ]]; then compopt -o nospace 2>/dev/null; fi
}
complete -o default -F _raftkv raftkv
""",
    "zsh": """\
#compdef raftkv
_raftkv() {
    local -a found
    found=("${(@f)$(raftkv completion words -- "${(@)words[2,CURRENT]}" 2>/dev/null)}")
    if [[ -n "$found" ]]; then compadd -- "${found[@]}"; else _files; fi
}
if [[ "$funcstack[1]" = _raftkv ]]; then _raftkv; else compdef _raftkv raftkv; fi
""",
    "fish": """\
function __raftkv
    set -l typed (commandline -opc) (commandline -ct)
    raftkv completion words -- $typed[2..-1] 2>/dev/null
end
complete -c raftkv -a '(__raftkv)'
""",
}

ROUTES = {
    ("move-leader", "NAME"): ("cluster", ""),
    ("member", "NAME"): ("cluster", ""),
    ("lock", "NAME"): ("locks", "lock"),
    ("semaphore", "NAME"): ("locks", "semaphore"),
    ("elect", "NAME"): ("locks", "election"),
    ("queue", "NAME"): ("queues", "queue"),
    ("job", "--queue"): ("queues", "jobs"),
    ("job", "ID"): ("queues/{}/jobs", ""),
    ("pool", "NAME"): ("pools", ""),
    ("rendezvous", "RUN"): ("runs", ""),
    ("celery", "QUEUE"): ("celery", ""),
}
"""For each verb and argument or option: the console route that lists its possible values, and the `kind` of row.

An empty kind accepts all rows.
"""


def run(call: Call) -> None:
    if call.arguments["SHELL"] == "words":
        for word in completions(call.rest):
            write_line(word)
    else:
        write_bytes(SCRIPTS[call.argument("SHELL", OneOf(*SCRIPTS))].encode())


def completions(words: Sequence[str]) -> list[str]:
    """Returns the completions of the last word, which may be empty or partly typed."""
    *typed, last = words or [""]
    if "--" in typed:
        return []  # the rest of the line is a command to run, not options of raftkv
    name = next((word for word in typed if word in VERBS), "")
    verb = load_verb(name) if name else None
    if verb is not None and verb.actions:
        with suppress(UsageError, KeyError):
            verb = verb.action(action_word(verb, typed[typed.index(name) + 1 :]))
    options = GLOBAL_OPTIONS if verb is None else options_of(verb)
    valued = [option for option in options if option.metavar and typed and typed[-1] in (option.name, option.short)]
    if valued:
        choices = getattr(valued[0].convert, "choices", ())
        found = list(choices or (names(verb, typed[:-1], valued[0].name, last) if verb else ()))
    elif last.startswith("-"):
        found = [option.name for option in options]
    elif verb is None or verb.actions:
        found = list(VERBS if verb is None else verb.actions)
    elif verb.name == "limits set":
        from raftkv.wire.limit_changes import RULES

        found = [f"{name}=" for name in RULES]
    else:
        found = names(verb, typed, "", last)
    return [word for word in found if word.startswith(last)]


def names(verb: Verb, typed: Sequence[str], option: str, last: str) -> list[str]:
    """Returns the names in the cluster that can be the value of `option`, or of the next argument if `option` is empty.

    The list is empty if no member answers promptly.
    """
    from urllib.parse import quote

    from raftkv_cli.connection.console import answers, to_id

    try:
        parsed, command = parse_args(typed, options_of(verb)), verb.name.split()
        route, kind = ROUTES[command[0], option or next_argument(verb, len(parsed.arguments) - len(command))]
        settings = resolve_settings(parsed.options, os.environ)
    except (UsageError, ValueError, LookupError):
        return []
    queue = to_id(os.fsencode(f"jobs:{parsed.options.get('--queue') or os.environ.get('RAFTKV_QUEUE') or 'jobs'}"))
    answer: Mapping[str, Any] = next(answers(settings, f"{route.format(queue)}?search={quote(last)}"), {})
    rows = [row for row in answer.get("items", answer.get("members", ())) if not kind or row["kind"] == kind]
    found = [str(row.get("name") or row.get("job") or row.get("run")) for row in rows]
    return [name for name in found if "\\" not in name]  # a name that is shown with escapes cannot be typed


def next_argument(verb: Verb, given: int) -> str:
    """Returns the name of the argument that follows so many others. Raises LookupError if there is none."""
    return verb.arguments[-1 if given >= len(verb.arguments) and verb.arguments[-1].repeats else given].name


def options_of(verb: Verb) -> Sequence[Option]:
    if verb.name != "serve":
        return all_options(verb)
    from raftkv.server.config.settings import SETTINGS

    rows = [Option(row.flag, row.help, row.metavar) for row in SETTINGS if not row.is_limit]
    return [
        Option("--config", "", "FILE"),
        *rows,
        *(Option(f"--no-{row.name[2:]}", "") for row in rows if not row.metavar),
    ]


VERB = Verb(
    run=run,
    arguments=(Argument("SHELL", f"one of {', '.join(SCRIPTS)}"),),
    examples=(
        ('eval "$(raftkv completion bash)"', "in ~/.bashrc"),
        ("raftkv completion zsh > ~/.zfunc/_raftkv", "in a directory of $fpath"),
        ("raftkv completion fish > ~/.config/fish/completions/raftkv.fish", ""),
    ),
    uses_cluster=False,
    takes_command=True,
)
