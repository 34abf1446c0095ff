"""`raftkv txn [FILE]`: runs a transaction from a file, from standard input, or from prompts.

txn_script.py parses the text. This module converts it to a transaction of the client and prints the result.
"""

import operator
import sys
from contextlib import suppress
from typing import Any, Callable, Sequence

from raftkv.client.results import DeleteResult, OperationResult, PutResult, RangeResult, TxnResult
from raftkv.client.sansio import txn as client_txn
from raftkv.errors import LeaseNotFound
from raftkv.wire.commands import prefix_range_end
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.input import read_text, read_typed_line
from raftkv_cli.output import kv_document, readable, write_message
from raftkv_cli.parsing.txn_script import (
    SCRIPT_BYTES_MAX,
    Comparison,
    Line,
    Operation,
    ScriptError,
    parse_parts,
    parse_script,
)
from raftkv_cli.spec import Argument, Failed, Option, Verb

PROMPTS = ("compares:", "success requests (put, get, del):", "failure requests (put, get, del):")
TARGETS: dict[str, Callable[[bytes], Any]] = {
    "version": client_txn.Version,
    "create": client_txn.CreateRevision,
    "mod": client_txn.ModRevision,
    "value": client_txn.Value,
    "lease": client_txn.Lease,
}
RESULTS: dict[str, Callable[[Any, Any], client_txn.Compare]] = {
    "=": operator.eq,
    "!=": operator.ne,
    ">": operator.gt,
    "<": operator.lt,
}


def run(call: Call) -> int:
    name = call.arguments.get("FILE", "-")
    asks = call.flag("--interactive") or (name == "-" and sys.stdin is not None and sys.stdin.isatty())
    source = "input" if asks else "standard input" if name == "-" else name
    try:
        script = parse_parts(*ask()) if asks else parse_script(read_text(name, bytes_max=SCRIPT_BYTES_MAX))
    except ScriptError as error:
        raise Failed(f"{source}: {error}") from None
    transaction = call.client.txn().if_(*(comparison(call, item) for item in script.comparisons))
    result = transaction.then(*map(operation, script.success)).else_(*map(operation, script.failure)).commit()
    show(call, with_whole_ranges(call, script.success if result.succeeded else script.failure, result))
    return exit_codes.OK if result.succeeded or script.failure else exit_codes.FAILED


def ask() -> list[list[Line]]:
    """Prompts for the three parts on stderr. An empty line or the end of input ends a part."""
    parts: list[list[Line]] = []
    number = 0
    for prompt in PROMPTS:
        sys.stderr.write(f"{prompt}\n")
        sys.stderr.flush()
        parts.append([])
        while not (line := Line(number := number + 1, read_typed_line())).at_end():
            if not line.is_comment:
                parts[-1].append(line)
    return parts


def comparison(call: Call, item: Comparison) -> client_txn.Compare:
    operand = item.operand
    if item.decimal:  # about one id in 2,000 can be read in both ways: it is decimal if there is such a lease
        with suppress(LeaseNotFound):
            operand = call.client.lease_ttl(item.decimal).id
    return RESULTS[item.result](TARGETS[item.target](item.key), operand)


def range_end_of(item: Operation) -> bytes:
    return prefix_range_end(item.key) if item.prefix else item.range_end


def operation(item: Operation) -> client_txn.Operation:
    if item.verb == "put":
        return client_txn.Put(item.key, item.value)
    if item.verb == "del":
        return client_txn.Delete(item.key, range_end_of(item))
    assert item.verb == "get"
    return client_txn.Range(prefix=item.key) if item.prefix else client_txn.Range(item.key, item.range_end or None)


def with_whole_ranges(call: Call, branch: Sequence[Operation], result: TxnResult) -> TxnResult:
    """Fetches the rest of each range that the cluster has truncated in the transaction's response.

    That is possible only if the branch has no writes. Otherwise a warning is printed.
    """
    reads_only = all(item.verb == "get" for item in branch)
    responses = list(result.responses)
    for number, (item, response) in enumerate(zip(branch, responses, strict=False)):
        if not isinstance(response, RangeResult) or not response.more:
            continue
        if reads_only:
            range_end = range_end_of(item)
            rest = call.client.range(response.kvs[-1].key + b"\0", range_end, revision=result.revision)
            responses[number] = response._replace(kvs=response.kvs + rest.kvs, more=False)
        else:  # the state between two operations of a transaction has no revision at which it could be read
            write_message(
                "txn",
                f"operation {number + 1} (get {readable(item.key)}) shows only the first {len(response.kvs)} of "
                f"{response.count} keys, because the answer was too large: read them with `raftkv get`, "
                "or in a transaction without put and del",
            )
    return result._replace(responses=responses)


def show(call: Call, result: TxnResult) -> None:
    outcome, responses = "SUCCESS" if result.succeeded else "FAILURE", result.responses
    rows = [(number, *response_words(response)) for number, response in enumerate(responses, 1)]
    call.show(
        {"succeeded": result.succeeded, "revision": result.revision, "responses": [*map(response_document, responses)]},
        [outcome, *map(response_bytes, responses)],
        table=(("operation", "kind", "answer"), [("all", "txn", outcome), *rows]),
    )


def response_document(response: OperationResult) -> dict[str, Any]:
    if isinstance(response, PutResult):
        return {"put": "OK"}
    if isinstance(response, DeleteResult):
        return {"deleted": response.deleted}
    assert isinstance(response, RangeResult), "the script has no nested transactions"
    document = {"kvs": [kv_document(kv) for kv in response.kvs], "count": response.count}
    return {**document, "more": True} if response.more else document


def response_words(response: OperationResult) -> tuple[str, str]:
    if isinstance(response, PutResult):
        return "put", "OK"
    if isinstance(response, DeleteResult):
        return "del", str(response.deleted)
    assert isinstance(response, RangeResult), "the script has no nested transactions"
    return "get", f"{len(response.kvs)} of {response.count} keys"


def response_bytes(response: OperationResult) -> bytes:
    if isinstance(response, RangeResult):
        return b"".join(b"%b\n%b\n" % (kv.key, kv.value) for kv in response.kvs)
    return response_words(response)[1].encode() + b"\n"


VERB = Verb(
    description=(
        "A transaction has three parts, separated by empty lines: the comparisons, "
        "the operations to run if all of them are true, and the\n"
        "operations to run otherwise:\n\n"
        '    mod("job/7/state") = "12"\n'
        '    value("job/7/owner") != "me"\n'
        "\n"
        '    put job/7/state "running now"\n'
        "    del job/7/lock\n"
        "\n"
        "    get job/7/ --prefix\n\n"
        "Comparisons: version create mod value lease, with = != > <. Operations: put KEY VALUE, "
        "get KEY [--prefix | --from-key | END] and\n"
        "del KEY [--prefix | --from-key | END]. Quote words with spaces as in a shell; in double quotes, "
        'the escapes are \\n \\t \\r \\0 \\" \\\\ and\n'
        "\\xNN. # begins a comment line.\n"
        "Prints SUCCESS or FAILURE, then the result of each operation. Exit code 1: "
        "a comparison was false and there were no operations for it."
    ),
    run=run,
    arguments=(Argument("FILE", "the file with the transaction (default -, standard input)", required=False),),
    options=(Option("--interactive", "prompt for the parts, even if standard input is not a terminal", short="-i"),),
    examples=(
        ("raftkv txn", "prompts for the transaction"),
        ("raftkv txn take-job.txn", "reads it from a file"),
        (
            "printf 'version(lock) = 0\\n\\nput lock me\\n' | raftkv txn",
            "creates the key lock only if it does not exist",
        ),
    ),
    writes=True,
)
