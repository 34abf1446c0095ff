"""`raftkv get KEY`: reads one key, or a range with --prefix or --range-end."""

import os
from typing import Sequence

from raftkv.client.results import KeyValue, RangeResult
from raftkv.common.durations import plain_number
from raftkv_cli import exit_codes
from raftkv_cli.call import Call, one_row
from raftkv_cli.connection.connect import OPEN_END
from raftkv_cli.output import is_interactive, kv_document, lease_name, named_bytes, readable, write_message
from raftkv_cli.spec import Argument, OneOf, Option, UsageError, Verb, integer_at_least

HEADINGS = ("key", "value", "create", "mod", "version", "lease")
RANGE_ONLY = ("--limit", "--sort", "--order")
NEEDS_RANGE = ("--rev", "--keys-only", "--count-only")
"""Options that need a range request, even for a single key."""


def run(call: Call) -> int:
    if call.flag("--ttl"):
        return show_ttl(call)
    is_range = bool(call.at_most_one("--prefix", "--range-end", "--from-key"))
    check_options(call, is_range)
    if is_range or any(name in call.options for name in NEEDS_RANGE):
        result = read(call, is_range)
        kvs = result.kvs
        if call.flag("--count-only"):
            call.show({"count": result.count}, str(result.count), table=one_row({"count": result.count}))
            return exit_codes.OK if result.count else exit_codes.NOT_FOUND
    else:  # the common case, by the cheapest request
        key = call.key()
        found = call.client.get_kv(key, stale=call.flag("--stale"))
        kvs = [] if found is None else [found]
    if kvs or is_range:
        show(call, kvs, is_range)
    if not kvs and is_interactive():  # scripts have the exit code
        text = call.arguments["KEY"]
        problem = f"no key starts with {text!r}" if call.flag("--prefix") and text else "no such key"
        advice = "; `*` is no wildcard: leave it out, and use --prefix" if text.endswith("*") else ""
        write_message("get", problem + advice)
    return exit_codes.OK if kvs else exit_codes.NOT_FOUND


def show_ttl(call: Call) -> int:
    call.at_most_one("--ttl", *(option.name for option in VERB.options if option.name != "--ttl"))
    key = call.key()
    remaining = call.client.get_ttl(key)
    if remaining is None:
        if is_interactive():
            write_message("get", "no such key")
        return exit_codes.NOT_FOUND
    document = {**named_bytes("key", key), "remaining": None if remaining == float("inf") else remaining}
    text = plain_number(remaining)
    call.show(document, text, table=one_row({"key": readable(key), "remaining": text}))
    return exit_codes.OK


def check_options(call: Call, is_range: bool) -> None:
    if call.flag("--raw") and (is_range or call.output != "value"):
        raise UsageError("--raw prints the value of one key: leave out --output and the options for ranges")
    if call.flag("--null") and (call.flag("--raw") or call.output != "value"):
        raise UsageError("--null excludes --raw and --output")
    call.at_most_one("--keys-only", "--count-only")
    useless = [name for name in RANGE_ONLY if name in call.options]
    if useless and not is_range:
        raise UsageError(f"{useless[0]} needs --prefix, --range-end or --from-key")


def read(call: Call, is_range: bool) -> RangeResult:
    """Reads a range at one revision. A single key is a range of one."""
    prefix, text = call.flag("--prefix"), call.arguments["KEY"]
    key = os.fsencode(text) if prefix else OPEN_END if call.flag("--from-key") and not text else call.key()
    range_end = None if prefix or not is_range else OPEN_END
    if "--range-end" in call.options:
        range_end = call.key("--range-end")
    return call.client.range(
        None if prefix else key,
        range_end,
        prefix=key if prefix else None,
        limit=call.number("--limit"),
        revision=call.number("--rev"),
        sort_by=call.options.get("--sort"),
        descending=call.text("--order", "ascend") == "descend",
        keys_only=call.flag("--keys-only"),
        count_only=call.flag("--count-only"),
        stale=call.flag("--stale"),
        counted=call.flag("--count-only"),
    )


def show(call: Call, kvs: Sequence[KeyValue], is_range: bool) -> None:
    """Prints the keys. For a single key it prints only the value, or in JSON an object instead of a list."""
    keys_only, values_only = call.flag("--keys-only"), call.flag("--print-value-only") or not is_range
    end = b"" if call.flag("--raw") else b"\0" if call.flag("--null") else b"\n"
    documents = (kv_document(kv, keys_only=keys_only) for kv in kvs)
    lines = ((kv.key if keys_only else kv.value if values_only else kv.key + end + kv.value) + end for kv in kvs)
    call.show(documents if is_range else next(documents), lines, table=(HEADINGS, map(table_row, kvs)))


def table_row(kv: KeyValue) -> tuple[object, ...]:
    lease = lease_name(kv.lease) if kv.lease else 0
    return readable(kv.key), readable(kv.value), kv.create_revision, kv.mod_revision, kv.version, lease


VERB = Verb(
    description=(
        "Prints the raw value and a newline. If the key does not exist, it prints nothing and the exit code is 3. "
        "For a range it prints\n"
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
            convert=OneOf("key", "version", "create", "mod", "value"),
        ),
        Option("--order", "ascend or descend (default ascend)", "ORDER", convert=OneOf("ascend", "descend")),
        Option("--keys-only", "print only the keys"),
        Option("--count-only", "print only the number of keys"),
        Option("--print-value-only", "print only the values; one key always prints only its value"),
        Option("--raw", "print exactly the value, without a newline after it"),
        Option("--null", "end each key and value with a zero byte instead of a newline, for xargs -0"),
        Option("--ttl", "print the seconds until the key expires instead of its value, or inf if it does not expire"),
        Option("--stale", "read from any member without confirming with a quorum; the result can be outdated"),
    ),
    examples=(
        ("raftkv get job/7/state", "one value"),
        ("raftkv get session/7 --ttl", "the remaining seconds, such as 28.5"),
        ("raftkv get model --raw > model.bin", "the exact bytes of a value"),
        ("raftkv get job/ --prefix --keys-only", "the keys that start with job/"),
        ("raftkv get job/ --prefix --keys-only --null | xargs -0 -n1 raftkv get", "any keys, also with newlines"),
        ("raftkv get a --range-end c -o json", "keys from a up to c, as JSON with their revisions"),
        ("raftkv get job/ --prefix --sort mod --order descend --limit 10", "the ten keys that changed last"),
    ),
)
