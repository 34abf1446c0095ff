"""`Lock.publish`: a merge writes a path that nobody has used, and one transaction then moves the pointer to it.

Without `keep`, no file is deleted: a commit without an answer can still be applied, and a failed merge may have moved
its only input into its draft. With `keep`, result_history.py decides what is deleted.
"""

from functools import partial
from typing import Callable, Iterable, NamedTuple, Sequence

from raftkv.client.recipes.base.holding import OwnerPlace
from raftkv.client.recipes.base.open_block import check_enclosing_block
from raftkv.client.sansio.requests import Bytes, as_integer
from raftkv.errors import ClientClosed, InvalidRequest, RaftKVError, Unreachable
from raftkv.locks.merge_calls import call_blocking, run_merge, wait_for_cancelled_merges
from raftkv.locks.merge_records import check_records, read_records
from raftkv.locks.pointer import RECORDS_MAX, Pointer
from raftkv.locks.result_deletion import delete_results
from raftkv.locks.result_files import existing_folder, existing_result, finish_result
from raftkv.locks.result_history import KEY_PREFIX, as_key
from raftkv.locks.result_names import fresh_name, is_part_for, is_url, path_of
from raftkv.locks.result_parts import check_stands_alone, file_times


class Request(NamedTuple):
    """The arguments of `AsyncLock.publish`, after they were checked."""

    key: bytes
    folder: str
    inputs: dict[bytes, Bytes]
    """The key of `once`, or those of `inputs` in their order, each with the form in which the caller has given it."""
    is_list: bool
    """Whether the caller has given `inputs`, so that the merge takes a third argument."""
    keep: int | None

    @classmethod
    def checked(
        cls, key: bytes, folder: str, once: Bytes | None, inputs: Iterable[Bytes] | None, keep: int | None
    ) -> "Request":
        keep = None if keep is None else _checked_keep(keep, folder)
        return cls(key, folder, _inputs_by_key(key, once, inputs), inputs is not None, keep)


async def publish(place: OwnerPlace, request: Request, merge: Callable[..., object]) -> str | None:
    """Implement `AsyncLock.publish`."""
    key, folder, given, is_list, keep = request
    pointer = Pointer(place, key, will_delete=keep is not None)
    await wait_for_cancelled_merges(place)
    folder = await call_blocking(place, partial(existing_folder, folder))
    records = await read_records(pointer, list(given))
    old = await _current_result(pointer, folder)
    await check_records(pointer, given, records)
    recorded = {record.key for record in records}
    todo = [each for each in given if each not in recorded]
    if not todo and (given or is_list):
        return old

    while True:
        batch, todo = todo[:RECORDS_MAX], todo[RECORDS_MAX:]
        name = fresh_name(key, place.token, pointer.name)
        new = path_of(folder, name)
        await call_blocking(place, partial(pointer.history.follow, folder, pointer.name))
        _check_not_stopped(place)
        files_before = None
        if keep is not None:
            await _make_room(pointer, folder, name, batch, keep)
        if keep is not None or pointer.history.last_parts:  # A later merge with `keep` would delete those parts.
            files_before = await call_blocking(place, partial(file_times, folder))
            _check_not_stopped(place)
        await run_merge(place, merge, (old, new, [given[each] for each in batch]) if is_list else (old, new))
        _check_not_stopped(place)  # The merge may have returned early because of a stop or a loss.
        parts = await call_blocking(place, partial(finish_result, new))
        if files_before is not None:
            earlier_parts = pointer.history.last_parts
            await call_blocking(place, partial(check_stands_alone, folder, name, files_before, earlier_parts))
        await pointer.commit(name, batch, parts)
        if not todo:
            return new
        await pointer.read()
        old = await _current_result(pointer, folder)
        await check_records(pointer, (), ())


def _inputs_by_key(key: bytes, once: Bytes | None, inputs: Iterable[Bytes] | None) -> dict[bytes, Bytes]:
    if inputs is None:
        inputs, what = [] if once is None else [once], "`once` must be"
    elif once is not None or isinstance(inputs, (str, bytes)):
        raise InvalidRequest("`inputs` is a list of keys, and takes the place of `once`")
    else:
        what = "`inputs` must have"
    given = {as_key(each): each for each in inputs}
    if not given.keys().isdisjoint((b"", key, KEY_PREFIX + key)):
        raise InvalidRequest(f"{what} a key of its own for each input, such as merged/total/shard-7")
    return given


def _checked_keep(keep: int, folder: str) -> int:
    try:
        count = as_integer(keep, "`keep`")
    except (TypeError, InvalidRequest):  # The caller may have given a duration, as for the `keep` of jobs.
        count = 0
    if count < 1 or isinstance(keep, bool):  # True would mean 1, and delete what the caller wants to keep.
        raise InvalidRequest(f"`keep` must be a number of results, at least 1, not {keep!r}")
    if is_url(folder):
        raise InvalidRequest(
            f"raftkv cannot delete in {folder!r}: leave `keep` out, and delete old results yourself while you hold the "
            "lock"
        )
    return count


async def _current_result(pointer: Pointer, folder: str) -> str | None:
    if pointer.name is None:
        return None
    return await call_blocking(pointer.place, partial(existing_result, folder, pointer.key, pointer.name))


def _check_not_stopped(place: OwnerPlace) -> None:
    check_enclosing_block()
    place.check()


async def _make_room(pointer: Pointer, folder: str, draft: str, batch: Sequence[bytes], keep: int) -> None:
    """Enter the draft in the history, and empty its trash. This precedes the merge, so a full disk recovers."""
    place, history = pointer.place, pointer.history
    await call_blocking(place, partial(history.begin, folder, draft, keep))
    pointer.check_size(history.with_published(draft, batch))
    try:
        await pointer.save_history("begin a merge into")
    except RaftKVError as error:
        if not error.may_have_happened:
            raise
        # `may_have_happened` of `publish` is about the pointer, which this write does not move.
        kind = ClientClosed if isinstance(error, ClientClosed) else Unreachable
        raise kind(f"the merge into {pointer.shown} could not begin ({error.code})", details=error.details) from error
    # A user who can write the history's key must not be able to have other paths deleted.
    condemned = [name for name in history.trash if is_part_for(pointer.key, name)]
    await call_blocking(place, partial(delete_results, folder, condemned))
