"""`Lock.undo`: sets a pointer back to a listed result, and deletes the records of the merges that came after it.

It deletes no file. The undone results stay in the history, so that a repeated call returns the same inputs, and so that
`keep` deletes them only when their readers have had as much time as any others.
"""

import os
from functools import partial

from raftkv.client.recipes.base.holding import OwnerPlace
from raftkv.client.sansio.requests import Bytes
from raftkv.errors import InvalidRequest
from raftkv.locks.merge_calls import call_blocking
from raftkv.locks.pointer import RECORDS_MAX, Pointer
from raftkv.locks.result_files import existing_folder
from raftkv.locks.result_history import Result, as_key, as_text
from raftkv.locks.result_names import is_url, path_of


async def undo(place: OwnerPlace, key: bytes, bad: Bytes, folder: str) -> list[str]:
    """Implement `AsyncLock.undo`."""
    if not bad:
        raise InvalidRequest("name the input or the result to undo")
    folder = await call_blocking(place, partial(existing_folder, folder))
    pointer = Pointer(place, key)
    await pointer.read()
    history, wanted = pointer.history, as_text(as_key(bad))
    live = history.live
    first = next((index for index, each in enumerate(live) if _is_meant(each, wanted)), None)
    if first is not None:
        await _check_undoable(pointer, folder, wanted, first)
        await _go_back(pointer, wanted, live[first - 1], live[first:])
    else:  # The call may be a repetition.
        undone = [each for each in history.results if _is_meant(each, wanted)]
        if not undone:
            raise InvalidRequest(
                f"{wanted!r} is no input or result of the last {len(live)} merges into {pointer.shown}, which are all "
                "that its history lists"
            )
        wanted = undone[-1].undone_by
    merged_again = {record for each in history.live for record in each.inputs or ()}
    taken_out = [record for each in history.results if each.undone_by == wanted for record in each.inputs or ()]
    return [record for record in dict.fromkeys(taken_out) if record not in merged_again]


def _is_meant(result: Result, wanted: str) -> bool:
    """A result can also be given by its path, which `publish` returns."""
    return wanted in (result.inputs or ()) or os.path.basename(wanted) == result.name


async def _check_undoable(pointer: Pointer, folder: str, wanted: str, first: int) -> None:
    """`first` is the index of the first live result to undo."""
    history, live = pointer.history, pointer.history.live
    if first == 0:
        raise InvalidRequest(
            f"no result from before {wanted!r} is listed, so there is none to go back to. If you want to start over, "
            f"delete {pointer.shown} together with its records"
        )
    target = live[first - 1].name
    if not history.find(pointer.name or "") or any(each.inputs is None for each in live[first:]):
        raise InvalidRequest(
            f"the history of {pointer.shown} lacks a change after {target}, so the inputs since then are unknown. To "
            f"go back by hand, hold the lock, set the key to {target}, and delete {as_text(pointer.history_key)!r} and "
            "the records of those inputs"
        )
    if is_url(folder):
        if pointer.name != target:
            raise InvalidRequest(
                f"raftkv cannot see whether {target!r} is still in {folder!r}. If it is, set {pointer.shown} to that "
                "name, and repeat the undo"
            )
    elif not await call_blocking(pointer.place, partial(os.path.exists, path_of(folder, target))):
        raise InvalidRequest(f"{target!r} is not in {folder!r}: is that the shared folder?")


async def _go_back(pointer: Pointer, wanted: str, target: Result, undone: list[Result]) -> None:
    """Undo the newest merges first, as many in a transaction as fit. After each, the records match the pointer."""
    # An operator who has set the pointer back by hand does not want readers to see the undone results again.
    was_set_back = pointer.name != undone[-1].name
    while undone:
        records: list[bytes] = []
        while undone and (not records or len(records) + len(undone[-1].inputs or ()) <= RECORDS_MAX):
            result = undone.pop()
            result.undone_by = wanted
            records += map(as_key, result.inputs or ())
        name = undone[-1].name if undone and not was_set_back else target.name
        await pointer.save_history("undo a merge into", name, list(dict.fromkeys(records)))
