"""Opens the client for a verb from the settings."""

import os
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Iterator, cast

from raftkv.errors import Unreachable
from raftkv.wire import causes
from raftkv.wire.status import StatusRow
from raftkv_cli.connection.settings import Settings
from raftkv_cli.exit_codes import Failed
from raftkv_cli.output import is_terminal, write_message

if TYPE_CHECKING:
    from raftkv import Client


OPEN_END = b"\0"
"""As a range end, it means "up to the last key". As a key, it is the smallest possible key."""
SILENT_SECONDS = 1.0
# This is how etcd looks to the native client: it takes the greeting for an HTTP request and waits for the end of the
# line. If the random session id happens to contain one, it closes the connection.
CAUSES_AT_ETCD = {
    causes.TIMED_OUT,
    causes.CLOSED_BEFORE_GREETING,
    causes.MAY_NEED_TLS,
    causes.MAY_NEED_CLIENT_CERTIFICATE,
}


@contextmanager
def open_client(settings: Settings, **options: Any) -> "Iterator[Client]":
    """Opens a client for the configured endpoints. `options` are further arguments of `Client`.

    The client connects on the first request. Closing it revokes its leases, which matters after Ctrl-C or SIGTERM: a
    lock may have been acquired just before the signal, too late for the verb to know that it must release it.
    """
    from raftkv import Client

    if is_etcd(settings):
        # Some verbs fork to run a command. gRPC's fork handlers, on by default, sometimes abort the child before exec.
        os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # Never use a lease process, even if RAFTKV_LEASE_PROCESS is set. If this process is killed, a lease process would
    # release the lock at once, while the command is still running in its grace period.
    client = Client(**client_arguments(settings), **options, lease_process=False)
    with client, silence_reported(client, settings) if is_terminal() else nullcontext():
        try:
            yield client
        except Unreachable as error:
            looks_like_etcd = not CAUSES_AT_ETCD.isdisjoint(causes.causes_of_call(error))
            if client._was_reached or is_etcd(settings) or not looks_like_etcd:
                raise
            advice = "if the server is etcd, write etcd:// in front of the endpoints"
            raise Unreachable(f"{error.message}; {advice}", details=error.details) from None


@contextmanager
def silence_reported(client: "Client", settings: Settings) -> Iterator[None]:
    """Says once on stderr that the cluster does not answer, if that takes longer than a second."""
    import threading

    view = client._kv_engine.cluster_view  # the etcd engine never sets `is_silent`
    is_over = threading.Event()

    def tell() -> None:
        while not is_over.wait(SILENT_SECONDS):
            if view.is_silent:
                where = ", ".join(settings.endpoints)
                write_message("", f"{where}: no answer yet, trying for {settings.timeout_seconds:g} s (--timeout)")
            if view.is_silent or view.leader_id:
                return  # the message was printed, or the cluster has answered

    threading.Thread(target=tell, daemon=True).start()
    try:
        yield
    finally:
        is_over.set()


def client_arguments(settings: Settings) -> dict[str, Any]:
    """Converts the settings to keyword arguments of a client. Prompts for a missing password. Raises UsageError."""
    user, password = login(settings)
    return {
        "endpoints": ",".join(settings.endpoints),
        "cluster_name": settings.cluster_name,
        "timeout": settings.timeout_seconds,
        "user": user,
        "password": password,
        "tls": settings.tls,
    }


def login(settings: Settings) -> tuple[str | None, str]:
    """Returns user and password. Prompts for a missing password. Raises UsageError."""
    if settings.user is None:
        return None, ""
    if settings.password is not None:
        return settings.user, settings.password
    from raftkv_cli.connection.secrets import ask_password

    return settings.user, ask_password(settings.user)


def is_etcd(settings: Settings) -> bool:
    """Returns whether the endpoints belong to an etcd cluster."""
    return settings.endpoints[0].startswith(("etcd://", "etcds://"))


def require_raftkv(settings: Settings, verb: str, instead: str) -> None:
    """Raises Failed if the endpoints belong to an etcd cluster, for verbs that need raftkv's own protocol."""
    if is_etcd(settings):
        raise Failed(f"{verb} works only with raftkv, and these endpoints belong to an etcd cluster: use {instead}")


def status_rows(client: "Client") -> list[StatusRow]:
    """The result of `client.status()`, with the types of its fields."""
    return cast(list[StatusRow], client.status())
