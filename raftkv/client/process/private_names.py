"""Checks that an installed package has the private names on which an adapter relies.

A release of that package can drop one without notice. An override or a wrapper would then simply never be called, and
the program would lose its protection in silence.
"""

from types import CodeType
from typing import Any, Iterator, Mapping

from raftkv.errors import MissingExtra


def lacking(wanted: Mapping[Any, str]) -> list[str]:
    """Return the names that their owners lack. `wanted` has the names of each class, module or function, with spaces.

    A name with a leading dot is an attribute of instances, or a keyword argument. The owner's code has to mention it.
    """
    return [
        name.lstrip(".")
        for owner, names in wanted.items()
        for name in names.split()
        if not (name[1:] in _mentioned(owner) if name[0] == "." else hasattr(owner, name))
    ]


def require(package: str, tested: str, wanted: Mapping[Any, str]) -> None:
    """Raise MissingExtra if a name is `lacking`. `tested` is the newest version that is known to work."""
    if names := lacking(wanted):
        from importlib.metadata import version

        raise MissingExtra(
            f"raftkv's adapter does not work with {package} {version(package)}, which has no {', '.join(names)}: "
            f"install {package} {tested}, or a newer raftkv"
        )


def _mentioned(owner: Any) -> Iterator[object]:
    members = [member for cls in getattr(owner, "__mro__", ()) for member in vars(cls).values()]
    for member in (owner, *members):
        code = getattr(getattr(member, "__wrapped__", member), "__code__", None)
        if isinstance(code, CodeType):
            yield from code.co_names
            # The names of keyword arguments are a constant of the calling code.
            yield from (name for constant in code.co_consts if isinstance(constant, tuple) for name in constant)
