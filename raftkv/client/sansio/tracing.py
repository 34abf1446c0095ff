"""Hooks for events that a tracer cannot see by wrapping public methods. integrations/opentelemetry.py sets `tracer`.

Without a tracer, each hook costs one comparison and no call.
"""

from typing import TYPE_CHECKING, Callable, ContextManager, Protocol, TypeAlias

from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    from contextvars import Context

RetryListener: TypeAlias = Callable[[str, str, RaftKVError | None], None]
"""Called with the address of a failed attempt, the address of the next attempt, and the error.

The error is None if the client moved on only because the member was not the leader.
"""


class Tracer(Protocol):
    """Records the calls of all clients of this process."""

    def call(self, name: str) -> ContextManager[None]:
        """Trace the block as a call. This is for the commit of a transaction, which is not a method of the client."""

    def retry_listener(self) -> RetryListener:
        """The listener for the call that is running in this thread or task."""

    def background_context(self) -> "Context":
        """The context for a thread or task that a recipe starts, whose calls must not count as the program's."""


tracer: Tracer | None = None
