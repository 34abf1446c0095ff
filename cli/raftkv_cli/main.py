"""Entry point of the command line: parses it, runs the verb, and converts the result or error to an exit code.

Every error is one line on stderr. RAFTKV_DEBUG=1 shows the traceback of an internal error.
"""

import gc
import os
import signal
import sys
from contextlib import nullcontext, suppress
from typing import NamedTuple, Sequence

from raftkv.client.sansio.outcome import request_may_have_happened
from raftkv.errors import RaftKVError
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.connection.settings import Settings, resolve_settings
from raftkv_cli.output import is_interactive, lease_name, silence_stdout, write_message
from raftkv_cli.parsing.parse import (
    GLOBAL_OPTIONS,
    HELP,
    ParsedArgs,
    action_word,
    all_options,
    bind_action,
    bind_arguments,
    parse_action,
    parse_args,
    quoted,
    suggestion,
    verb_options,
)
from raftkv_cli.signals import ReaderGone, Terminated, signals_as_exceptions
from raftkv_cli.spec import Failed, Option, UsageError, Verb
from raftkv_cli.verbs import VERBS, load_verb

VERSION = Option("--version", "print the version")


class Plan(NamedTuple):
    """What to do: run a verb with its call, or print a text."""

    verb: Verb | None
    call: Call | None
    text: str = ""
    code: int = exit_codes.OK
    """The exit code after printing `text`."""


def entry() -> int:
    """The console script."""
    open_closed_outputs()
    restore_locale_variable()
    is_interruptible = signal.getsignal(signal.SIGINT) is not signal.SIG_IGN
    if is_interruptible:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    code = main(sys.argv[1:])
    if is_interruptible:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        if code == exit_codes.INTERRUPTED and os.name == "posix" and (os.isatty(0) or os.isatty(2)):
            # On Ctrl-C, a shell aborts its loop or script only if the child was killed by SIGINT, not if it exited.
            signal.raise_signal(signal.SIGINT)
    # Collecting all modules at exit takes a sixth of the CPU time of a put, and the verb has closed what it opened.
    # Python still joins threads, runs the functions of `atexit` and flushes the output.
    gc.freeze()
    return code


def open_closed_outputs() -> None:
    """Opens /dev/null as stdout or stderr if either was closed at the start, as some cron jobs and supervisors do.

    Otherwise a file or connection could get descriptor 1 or 2, and would receive the output.
    """
    for number, name in ((1, "stdout"), (2, "stderr")):
        if getattr(sys, name) is None:
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, number)
            if nowhere != number:
                os.close(nowhere)
            setattr(sys, name, open(number, "w", encoding="utf-8"))  # noqa: SIM115  # for the whole run


def restore_locale_variable() -> None:
    """Undoes the LC_CTYPE that Python sets if there is no locale (PEP 538), so that no command inherits it.

    With it, grep would drop the lines that are not UTF-8. Only /proc has the environment as it was at the start.
    """
    if os.environ.get("LC_CTYPE") in ("C.UTF-8", "C.utf8", "UTF-8"):
        with suppress(OSError), open("/proc/self/environ", "rb") as file:
            original = dict(entry.partition(b"=")[::2] for entry in file.read().split(b"\0"))
            del os.environ["LC_CTYPE"]
            if b"LC_CTYPE" in original:
                os.environb[b"LC_CTYPE"] = original[b"LC_CTYPE"]


def main(argv: Sequence[str]) -> int:
    """Runs one command line and returns its exit code.

    Raises only SystemExit, from a verb that parses its own options.
    """
    name, writes, call, before = "", False, None, ParsedArgs({}, [], [])
    try:
        typed = parse_args(argv, (*GLOBAL_OPTIONS, HELP, VERSION), stop_at_argument=True)
        before = with_verb(typed)
        name = before.arguments[0] if before.arguments and before.arguments[0] in VERBS else ""
        plan = make_plan(before)
        if plan.verb is None or plan.call is None:
            sys.stdout.write(plan.text)
            code = plan.code
        else:
            writes, call = plan.verb.writes, plan.call
            if name == "put" and call.arguments.get("VALUE", "").startswith("@"):
                check_file_reference(typed.arguments[0], call.arguments["VALUE"])
            assert plan.verb.run is not None, "the function of the verb, or of its action"
            with nullcontext() if plan.verb.parses_itself else signals_as_exceptions(), call.opened:
                code = plan.verb.run(call) or exit_codes.OK
        sys.stdout.flush()
        return code
    except Terminated as ended:
        return ended.exit_code
    except (ReaderGone, BrokenPipeError):
        return exit_broken_pipe()
    except KeyboardInterrupt:
        return exit_codes.INTERRUPTED
    except UsageError as error:
        hint = f"raftkv {command_of(load_verb(name), before.rest).name} --help" if name else "raftkv --help"
        return print_error(name, f"{error} ({hint})", exit_codes.USAGE)
    except Failed as error:
        return print_error(name, str(error), exit_codes.FAILED)
    except RaftKVError as error:
        return print_refusal(name, error, writes, call)
    except OSError as error:
        return exit_os_error(name, error)
    except UnicodeEncodeError:  # raised before a request is sent: only keys and values may be arbitrary bytes
        problem = f"an argument or variable is not text in {sys.getfilesystemencoding()}, the encoding of the locale"
        return print_error(name, problem, exit_codes.USAGE)
    except MemoryError:
        problem = (
            "there is not enough memory: raise the limits of this process (ulimit -d, ulimit -v) or of its container"
        )
        return print_error(name, problem, exit_codes.UNKNOWN if writes else exit_codes.FAILED)
    except Exception as error:
        if str(error) == "release unlocked lock" and isinstance(interrupt := error.__context__, KeyboardInterrupt):
            # `threading` replaces the exception of a signal handler with this one, for example while a thread starts.
            return interrupt.exit_code if isinstance(interrupt, Terminated) else exit_codes.INTERRUPTED
        if os.environ.get("RAFTKV_DEBUG"):
            raise
        text = f"internal: {type(error).__name__}: {error} (RAFTKV_DEBUG=1 shows where)"
        return print_error(name, text, exit_codes.UNKNOWN if writes else exit_codes.FAILED)


def with_verb(before: ParsedArgs) -> ParsedArgs:
    """Translates a command of another tool, such as `endpoint status`, to the equivalent verb (other_tools.py).

    It also accepts a verb in capital letters.
    """
    if before.arguments and before.arguments[0].isupper():
        before = before._replace(arguments=[before.arguments[0].lower()])
    if not before.arguments or before.arguments[0] in VERBS:
        return before
    from raftkv_cli.parsing.other_tools import same_verb

    words = [*before.arguments, *before.rest]
    verb, count = same_verb(words)
    return before._replace(arguments=[verb], rest=words[count:]) if verb else before


def check_file_reference(typed_verb: str, value: str) -> None:
    """Raises UsageError for `kv put KEY @FILE`, for which consul reads the file. `put` itself only gets a note."""
    from raftkv_cli.parsing.other_tools import PUT_FILE, is_file_reference

    if typed_verb.lower() == "kv" and is_file_reference(value):
        raise UsageError(f"@FILE is not read: use {PUT_FILE}, or raftkv put KEY @TEXT for a value that starts with @")
    if os.path.isfile(value[1:]):
        write_message("put", f"@FILE is taken as text; for the content of the file, use {PUT_FILE}")


def unknown_verb(typed: str, following: Sequence[str], *, follows_help: bool) -> UsageError:
    """Returns the error for an unknown verb, with advice on what to use instead."""
    from raftkv_cli.parsing.other_tools import ENDPOINTS, UNKNOWN_VERB_ADVICE, VERB_ALIASES

    name = typed.lower()
    if name == "kv" and following and following[0] in UNKNOWN_VERB_ADVICE:
        name = following[0]
    if name in UNKNOWN_VERB_ADVICE:
        return UsageError(f"there is no verb {name}: use {UNKNOWN_VERB_ADVICE[name]}")
    if name.removesuffix("s") in VERBS:
        return UsageError(f"there is no verb {typed}: use raftkv {name.removesuffix('s')}")
    known = [*VERBS, "help", *(words[0] for words in VERB_ALIASES if len(words) == 1)]
    # A user may run a suggestion without checking it, so a verb that writes must be very similar. Swapped letters
    # come first, because they make a short word look less similar than it is.
    advice = (
        suggestion(name, [verb for verb in known if sorted(verb) == sorted(name)])
        or suggestion(name, known, similarity_min=0.75)
        or suggestion(name, [verb for verb in known if len(verb) == len(name) == 3])
        or suggestion(name, ("get", "watch", "status", "health", "version"))
    )
    if follows_help and (following or not advice):  # redis-cli's -h HOST
        advice = f"; -h shows the help, and {ENDPOINTS} names a member"
    return UsageError(f"unknown verb {quoted(typed)}{advice}")


def unknown_action(verb: Verb, word: str | None) -> UsageError:
    """Returns the error for an action that is unknown, or missing if `word` is None."""
    from raftkv_cli.parsing.other_tools import UNKNOWN_ACTION_ADVICE

    if word is not None and (advice := UNKNOWN_ACTION_ADVICE.get(verb.name, {}).get(word.lower())):
        return UsageError(f"unknown action {quoted(word)}: use {advice}")
    problem = "ACTION is missing" if word is None else f"unknown action {quoted(word)}{suggestion(word, verb.actions)}"
    return UsageError(f"{problem}: {', '.join(verb.actions)}")


def make_plan(before: ParsedArgs) -> Plan:
    """Parses the rest of the command line. Raises UsageError."""
    from_help = before.arguments[:1] == ["help"]
    if VERSION.name in before.options:
        before = before._replace(options={}, arguments=["version"], rest=[])
    elif from_help:
        before = with_verb(before._replace(arguments=before.rest[:1], rest=[*before.rest[1:], "--help"]))
    if not before.arguments:
        return overview_plan(asked=from_help or HELP.name in before.options)
    name = before.arguments[0]
    if name not in VERBS:
        raise unknown_verb(name, before.rest, follows_help=HELP.name in before.options)
    verb = load_verb(name)
    command = command_of(verb, before.rest)
    if HELP.name in before.options:
        return help_plan(command)
    taken = {option.name for option in verb_options(verb)}
    for option in before.options:
        if verb.parses_itself or option not in taken:
            raise UsageError(f"{name} has no option {option}")
    if verb.parses_itself:
        return Plan(verb, Call({}, {}, "value", Settings(), tuple(before.rest)))
    if command is verb:
        after = parse_args(before.rest, all_options(verb), takes_command=verb.takes_command, verb=verb)
    else:
        after = parse_action(verb, command, before.rest)
    if HELP.name in after.options:
        return help_plan(command)
    if command is not verb:
        arguments, rest = bind_action(command, after)
    elif verb.actions and (after.arguments or verb.run is None):
        raise unknown_action(verb, next(iter(after.arguments), None))
    else:
        wanted = [
            each._replace(required=False) if each.replaced_by in after.options else each for each in verb.arguments
        ]
        arguments = bind_arguments(after.arguments, wanted, takes_command=verb.takes_command, name=name)
        rest = after.rest
    options = {**before.options, **after.options}
    settings = cluster_settings(options) if verb.uses_cluster else Settings()
    output = str(options.get("--output", verb.default_output))
    if command.name == "job submit" and "--timeout" in after.options:
        from raftkv_cli.parsing.other_tools import SUBMIT_TIMEOUT

        raise UsageError(SUBMIT_TIMEOUT)
    return Plan(command, Call(arguments, options, output, settings, tuple(rest), name))


def command_of(verb: Verb, words: Sequence[str]) -> Verb:
    """Returns the action that the words after the verb's name select, or else the verb itself."""
    with suppress(UsageError, KeyError):  # `make_plan` then reports the error
        if verb.actions:
            return verb.action(action_word(verb, words))
    return verb


def cluster_settings(options: dict[str, object]) -> Settings:
    try:
        return resolve_settings(options, os.environ)
    except ValueError as error:
        raise UsageError(str(error)) from None


def overview_plan(*, asked: bool) -> Plan:
    from raftkv_cli.parsing.help import overview

    if not asked and not is_interactive():
        raise UsageError(f"a verb is missing: {', '.join(VERBS)}")
    return Plan(None, None, overview(), exit_codes.OK if asked else exit_codes.USAGE)


def help_plan(verb: Verb) -> Plan:
    from raftkv_cli.parsing.help import verb_help

    if verb.parses_itself:
        return Plan(verb, Call({}, {}, "value", Settings(), ("--help",)))
    return Plan(None, None, verb_help(verb))


def print_refusal(name: str, error: RaftKVError, writes: bool, call: Call | None) -> int:
    """Prints the error of a request. Returns the exit code."""
    text, code = error_text(error, writes), exit_codes.exit_code_of(error, writes=writes)
    if error.code == "unreachable" and call is not None and call.settings.endpoints == Settings().endpoints:
        text += "; start a cluster here with `raftkv dev`, or name yours with --endpoints"
    elif error.code == "no_quorum" and not error.may_have_happened:
        text += (
            "; if the cluster is just starting, try again or set a longer --timeout; "
            "otherwise `raftkv doctor` says what is missing"
        )
    elif error.code == "job_not_found" and call is not None:
        from raftkv_cli.parsing.other_tools import queue_advice

        text += queue_advice(error.message, call.options)
    elif error.code == "not_acquired" and call is not None and code == exit_codes.NOT_DONE:
        code = call.number("--conflict-exit-code", code)
    return print_error(name, text, code)


def error_text(error: RaftKVError, writes: bool) -> str:
    message = error.message
    if error.code == "lease_not_found":
        import re

        # The command line shows lease ids in hexadecimal.
        message = re.sub(r"-?\b\d+\b", lambda number: lease_name(int(number[0])), message)
    text = f"{error.code}: {message}"
    if writes and request_may_have_happened(error) and "may have happened" not in text:
        text += " (the write may have happened)"
    return text


def print_error(name: str, text: str, code: int) -> int:
    """Prints one line on stderr. Returns `code`."""
    write_message(name, text)
    return code


def exit_broken_pipe() -> int:
    """The reader of the output has closed the pipe, as `head` does. Python must not flush stdout again at exit."""
    silence_stdout()
    return exit_codes.BROKEN_PIPE


def exit_os_error(name: str, error: OSError) -> int:
    silence_stdout()
    where = f"{error.filename}: " if error.filename else ""
    return print_error(name, f"{where}{error.strerror or error}", exit_codes.FAILED)
