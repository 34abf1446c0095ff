"""Where a tracer learns what cannot be seen from the public methods. integrations/opentelemetry.py sets `tracer`.

Without a tracer, each of these places costs one comparison and no call.
"""

from typing import TYPE_CHECKING, Callable, ContextManager, Protocol, TypeAlias

from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    from contextvars import Context

RetryListener: TypeAlias = Callable[[str, str, RaftKVError | None], None]
"""Gets the address of a failed attempt, the address of the next one, and the error (None: it was not the leader)."""


class Tracer(Protocol):
    """Records the calls of all clients of this process."""

    def call(self, name: str) -> ContextManager[None]:
        """The block is a call that is no public method of a client: the commit of a transaction."""

    def retry_listener(self) -> RetryListener:
        """The listener for the call that is running in this thread or task."""

    def background_context(self) -> "Context":
        """The context for a thread or task that a recipe starts. Its calls are not those of the program."""


tracer: Tracer | None = None
