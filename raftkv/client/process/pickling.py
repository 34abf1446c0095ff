"""Pickling of clients and recipes, for example as the arguments of a spawned worker.

Connections, sessions and leases stay in their process. So the other process gets a new object, which is constructed
with the same arguments and holds nothing. Leases, claims and the like cannot be constructed again, so pickling them
fails.
"""

from typing import TYPE_CHECKING, Any, Callable, NoReturn, Self

from raftkv.client.process.reprs import shown
from raftkv.errors import InvalidRequest


class PickledByArguments:
    """An object that is pickled as its class and the arguments of its constructor."""

    _made_with: tuple[tuple[Any, ...], dict[str, Any]]

    if not TYPE_CHECKING:  # hidden, so that type checkers and editors show the arguments of __init__

        def __new__(cls, *args: Any, **options: Any) -> Self:
            made = object.__new__(cls)
            made._made_with = args, options
            return made

    __repr__ = shown

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return _make, (type(self), *self._made_with)


def _make(cls: Callable[..., Any], args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    return cls(*args, **options)


def check_login(login: tuple[str, str] | None, args: tuple[Any, ...], options: dict[str, Any]) -> None:
    """Raise InvalidRequest if a password would be pickled for any purpose other than starting a process.

    multiprocessing sends that pickle through a pipe. Other pickles may be stored, or sent unencrypted.
    """
    # A subclass can take the password under any name. A password from the environment is not in the pickle.
    password = login[1] if login else ""
    is_argument = any(isinstance(value, str) and value == password for value in (*args, *options.values()))
    if not (options.get("password") or (password and is_argument)):
        return
    from multiprocessing.context import get_spawning_popen

    if get_spawning_popen() is None:
        raise InvalidRequest(
            "a client with a password can be passed only to a new process, as an argument of multiprocessing.Process: "
            "elsewhere, make a client where it is used"
        )


def refuse_pickle(self: Any) -> NoReturn:
    """The `__reduce__` of objects that cannot leave their process. Raises InvalidRequest."""
    raise InvalidRequest(
        f"a {type(self).__name__} belongs to its process and cannot be pickled: pass the client, or what made it, and "
        "acquire another one there"
    )
