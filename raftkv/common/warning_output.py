"""Lets the command line print the client's warnings itself, so that it need not import `logging`."""

from typing import Callable, Final

WRITERS: Final[list[Callable[[str, tuple[object, ...]], None]]] = []
"""While there are any, these functions get the text and the values of each warning in place of the logger."""
