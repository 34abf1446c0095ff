"""`raftkv get KEY`: reads one key, or a range with --prefix or --range-end."""

import os
from typing import TYPE_CHECKING

from raftkv_cli import exit_codes
from raftkv_cli.connect import OPEN_END, key_bytes, open_client
from raftkv_cli.output import is_interactive, write_json, write_line, write_message, write_table
from raftkv_cli.spec import Argument, Call, Option, UsageError, Verb, integer_at_least, one_of

if TYPE_CHECKING:
    from raftkv.client.results import RangeResult

RANGE_ONLY = ("--limit", "--sort", "--order")
RANGES = ("--prefix", "--range-end", "--from-key")
NEEDS_RANGE = ("--rev", "--keys-only", "--count-only")
"""Options that need a range request, even for a single key."""


def run(call: Call) -> int:
    is_range = any(name in call.options for name in RANGES)
    check_options(call, is_range)
    if not is_range and not any(name in call.options for name in NEEDS_RANGE):
        return get_one(call)
    result = read(call, is_range)
    if call.flag("--count-only"):
        print_count(result.count, call.output)
        return exit_codes.OK if result.count else exit_codes.NOT_FOUND
    from raftkv_cli.keyvalues import print_many, print_one

    keys_only = call.flag("--keys-only")
    if is_range:
        print_many(
            result.kvs, call.output, keys_only=keys_only, values_only=call.flag("--print-value-only"), end=end_of(call)
        )
    elif result.kvs:
        print_one(result.kvs[0], call.output, keys_only=keys_only, end=end_of(call))
    return exit_codes.OK if result.kvs else not_found(call)


def not_found(call: Call) -> int:
    """Says it to people. Scripts have the exit code."""
    if is_interactive():
        key = call.arguments["KEY"]
        write_message("get", f"no key starts with {key!r}" if call.flag("--prefix") and key else "no such key")
    return exit_codes.NOT_FOUND


def get_one(call: Call) -> int:
    """The common case: a single key, by the cheapest request."""
    key = key_bytes(call.arguments["KEY"])
    with open_client(call.settings) as client:
        kv = client.get_kv(key, stale=call.flag("--stale"))
    if kv is None:
        return not_found(call)
    from raftkv_cli.keyvalues import print_one

    print_one(kv, call.output, end=end_of(call))
    return exit_codes.OK


def end_of(call: Call) -> bytes:
    """What follows each key and value."""
    return b"" if call.flag("--raw") else b"\0" if call.flag("--null") else b"\n"


def check_options(call: Call, is_range: bool) -> None:
    ranges = [name for name in RANGES if name in call.options]
    if len(ranges) > 1:
        raise UsageError(f"{ranges[0]} and {ranges[1]} exclude each other")
    if call.flag("--raw") and (is_range or call.output != "value"):
        raise UsageError("--raw prints the value of one key: leave out --output and the options for ranges")
    if call.flag("--null") and (call.flag("--raw") or call.output != "value"):
        raise UsageError("--null excludes --raw and --output")
    if call.flag("--keys-only") and call.flag("--count-only"):
        raise UsageError("--keys-only and --count-only exclude each other")
    useless = [name for name in RANGE_ONLY if name in call.options]
    if useless and not is_range:
        raise UsageError(f"{useless[0]} needs --prefix, --range-end or --from-key")


def read(call: Call, is_range: bool) -> "RangeResult":
    """Reads a range at one revision. A single key is a range of one."""
    prefix = call.flag("--prefix")
    text = call.arguments["KEY"]
    from_key = call.flag("--from-key")
    key = os.fsencode(text) if prefix else OPEN_END if from_key and not text else key_bytes(text)
    range_end = None if prefix or not is_range else OPEN_END
    if "--range-end" in call.options:
        range_end = key_bytes(call.text("--range-end"), "--range-end")
    sort_by = call.options.get("--sort")
    with open_client(call.settings) as client:
        return client.range(
            None if prefix else key,
            range_end,
            prefix=key if prefix else None,
            limit=call.number("--limit"),
            revision=call.number("--rev"),
            sort_by=sort_by,
            descending=call.text("--order", "ascend") == "descend",
            keys_only=call.flag("--keys-only"),
            count_only=call.flag("--count-only"),
            stale=call.flag("--stale"),
            counted=call.flag("--count-only"),
        )


def print_count(count: int, output: str) -> None:
    if output == "json":
        write_json({"count": count})
    elif output == "table":
        write_table(("count",), [(count,)])
    else:
        write_line(str(count))


VERB = Verb(
    description=(
        "Prints the raw value and a newline. If the key does not exist, it prints nothing and the exit code is 3. For a range it prints\n"
        "two lines per key: the key and the value. Reads are linearizable unless --stale is given."
    ),
    run=run,
    arguments=(Argument("KEY", "the key, the prefix, or the first key of a range"),),
    options=(
        Option("--prefix", "all keys that start with KEY; an empty KEY means all"),
        Option("--range-end", "all keys from KEY up to, but not including, END", "END"),
        Option("--from-key", "KEY and all keys after it; an empty KEY means all"),
        Option("--limit", "maximum number of keys", "N", convert=integer_at_least(1)),
        Option(
            "--rev",
            "read the state at this revision (default: the current one)",
            "REVISION",
            convert=integer_at_least(1),
        ),
        Option(
            "--sort",
            "sort by key, version, create, mod or value (default key)",
            "BY",
            convert=one_of("key", "version", "create", "mod", "value"),
        ),
        Option("--order", "ascend or descend (default ascend)", "ORDER", convert=one_of("ascend", "descend")),
        Option("--keys-only", "print only the keys"),
        Option("--count-only", "print only the number of keys"),
        Option("--print-value-only", "print only the values; one key always prints only its value"),
        Option("--raw", "print exactly the value, without a newline after it"),
        Option("--null", "end each key and value with a zero byte instead of a newline, for xargs -0"),
        Option("--stale", "read from any member without confirming with a quorum; the result can be outdated"),
    ),
    examples=(
        ("raftkv get job/7/state", "one value"),
        ("raftkv get model --raw > model.bin", "the exact bytes of a value"),
        ("raftkv get job/ --prefix --keys-only", "the keys that start with job/"),
        ("raftkv get job/ --prefix --keys-only --null | xargs -0 -n1 raftkv get", "any keys, also with newlines"),
        ("raftkv get a --range-end c -o json", "keys from a up to c, as JSON with their revisions"),
        ("raftkv get job/ --prefix --sort mod --order descend --limit 10", "the ten keys that changed last"),
    ),
)
