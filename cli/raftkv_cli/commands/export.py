"""`raftkv export [PREFIX]`: writes the keys of one revision as JSON lines (key_lines.py)."""

import os
import shutil
import stat
import sys
from contextlib import contextmanager, suppress
from typing import Callable, Iterator

from raftkv.client.results import RangeResult, range_result
from raftkv.client.sansio import requests
from raftkv.common.limits import MIB
from raftkv.errors import Compacted, PermissionDenied
from raftkv_cli.call import Call, one_row
from raftkv_cli.output import is_interactive, is_terminal, silence_stdout, write_bytes, write_message
from raftkv_cli.progress import ProgressLine
from raftkv_cli.spec import Argument, Option, UsageError, Verb, integer_at_least
from raftkv_cli.transfer.key_lines import INCOMPLETE, INTERNAL_PREFIXES, format_line, internal_keys_note, keys_text

FIRST_PAGE_KEYS = 16
PAGE_KEYS_MAX = 1_000
PAGE_BYTES = 4 * MIB
LINE_END = b'"}\n'

Write = Callable[[bytes], None]


def run(call: Call) -> None:
    path = call.text("--file", "-")
    if not path:
        raise UsageError("--file is empty")
    if path == "-" and call.output == "table":
        raise UsageError("the keys are always JSON lines: leave out --output")
    prefix = call.key("PREFIX") if call.arguments.get("PREFIX") else b""
    exported = leased = internal = revision = 0
    with to_standard_output() if path == "-" else to_file(path) as write, ProgressLine() as progress:
        for page in pages(call, prefix):
            kvs = [kv for kv in page.kvs if not kv.key.startswith(INTERNAL_PREFIXES)]
            write(b"".join(map(format_line, kvs)))
            revision = page.revision
            exported += len(kvs)
            leased += sum(1 for kv in kvs if kv.lease)
            internal += len(page.kvs) - len(kvs)
            if path != "-" or not is_interactive():
                progress.show(f"exporting: {keys_text(exported)}")
    if internal:
        write_message(call.verb, internal_keys_note(internal))
    summary = f"{keys_text(exported)} at revision {revision}" + (f", {leased} with a lease" if leased else "")
    if path != "-":
        document = {"file": path, "revision": revision, "keys": exported, "leased": leased}
        call.show(document, f"{path}: {summary}", table=one_row(document))
    elif is_terminal() or not exported:
        write_message(call.verb, summary)


def pages(call: Call, prefix: bytes) -> Iterator[RangeResult]:
    """Yields the keys in order, in pages that are all read at one revision.

    There is always at least one page. Raises RaftKVError.
    """
    start, end = requests.bounds(None, None, prefix)
    revision, limit = call.number("--rev"), FIRST_PAGE_KEYS
    while True:
        # Send exactly one request per page. `client.range` would follow up a response that the member has truncated at
        # its size limit, and join the parts in memory.
        command = requests.range_(start, end, limit=limit, revision=revision, counted=False)
        try:
            page = range_result(call.client._read(command, False, None))
        except Compacted:
            advice = "choose a later --rev" if "--rev" in call.options else "export again, or keep more history"
            raise Compacted(f"revision {revision} was compacted before all its keys were read: {advice}") from None
        except PermissionDenied as error:
            raise PermissionDenied(f"{error.message}; name a PREFIX whose keys this user may all read") from None
        revision = revision or page.revision
        yield page._replace(revision=revision)
        if not page.more:
            return
        start = page.kvs[-1].key + b"\0"
        # etcd does not limit the size of a response, so estimate from this page how many keys fit into the next.
        page_bytes = sum(len(kv.key) + len(kv.value) for kv in page.kvs)
        limit = max(1, min(2 * limit, PAGE_KEYS_MAX, PAGE_BYTES * len(page.kvs) // page_bytes))


@contextmanager
def to_standard_output() -> Iterator[Write]:
    """Yields a function that writes lines to stdout, holding back the end of the last line until the block succeeds.

    A truncated export is therefore invalid JSON. No reader mistakes it for a complete one, even if this process is
    killed or its exit code is lost in a pipeline.
    """
    held_back = b""

    def write(lines: bytes) -> None:
        nonlocal held_back
        if lines:
            assert lines.endswith(LINE_END), "the last field is a string"
            write_or_cut(held_back + lines[: -len(LINE_END)])
            held_back = LINE_END

    try:
        yield write
        write_or_cut(held_back)
    except BaseException as error:
        # Mark the output as incomplete. After a signal the marker is skipped, because a stalled reader could block the
        # write and so the exit. An empty output needs the marker even then, or it would look complete.
        if not held_back or not isinstance(error, KeyboardInterrupt):
            with suppress(OSError):
                if held_back or not sys.stdout.isatty():
                    write_bytes(f" {INCOMPLETE}\n".encode())
        raise


def write_or_cut(data: bytes) -> None:
    """Writes `data` to stdout. If that fails, truncates an output file to the first byte of `data`.

    A full disk may happen to accept the data up to the end of a line, and the export would then look complete.
    """
    size_before = output_size()
    try:
        write_bytes(data)
    except OSError:
        if output_size() > size_before:
            with suppress(OSError):
                os.ftruncate(sys.stdout.fileno(), size_before + 1)
        # Python keeps the unwritten data in its buffer, and would append it as soon as the disk has room.
        silence_stdout()
        raise


def output_size() -> int:
    """The size of standard output in bytes; 0 if it is not a file."""
    try:
        status = os.fstat(sys.stdout.fileno())
    except OSError:
        return 0
    return status.st_size if stat.S_ISREG(status.st_mode) else 0


@contextmanager
def to_file(name: str) -> Iterator[Write]:
    """Yields a function that writes to a temporary file, which replaces the file `name` if the block succeeds.

    An existing file keeps its permissions. Raises OSError.
    """
    if os.path.exists(name) and not os.path.isfile(name):
        raise UsageError(f"--file {name} is not a regular file: name one, or redirect the output")
    path = os.path.realpath(name)
    part = f"{path}.{os.urandom(4).hex()}.part"
    try:
        with open(part, "xb") as file:
            with suppress(FileNotFoundError):
                shutil.copymode(path, part)
            yield lambda lines: file.writelines([lines])
            file.flush()
            os.fsync(file.fileno())
        os.replace(part, path)
    except OSError as error:
        raise OSError(error.errno, error.strerror, name) from None
    finally:
        with suppress(OSError):
            os.unlink(part)


VERB = Verb(
    description=(
        'Prints a line such as {"key": "a", "value": "1"} for each key, in key order, all of one revision. Unchanged '
        "keys give unchanged lines, so exports can be compared and kept in git. `raftkv import` reads them.\n"
        "An export has no revisions, history, users or pools: a backup is made with `raftkv snapshot save`."
    ),
    run=run,
    arguments=(Argument("PREFIX", "only the keys that start with it (default: all)", required=False),),
    options=(
        Option("--file", "write to this file, and replace it only when the export is complete", "FILE"),
        Option(
            "--rev",
            "export the state at this revision (default: the current one)",
            "REVISION",
            convert=integer_at_least(1),
        ),
    ),
    examples=(
        ("raftkv export config/ --file config.jsonl", "the keys that start with config/"),
        ("raftkv export config/ | diff config.jsonl -", "what has changed since"),
        ("raftkv export | raftkv import --endpoints etcd://e1:2379", "copies all keys to etcd"),
    ),
)
