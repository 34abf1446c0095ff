"""Reads from the members' console API (docs/reference/console-routes.md) what the client protocol does not offer.

That is lists of names, and the times since which locks and Celery's messages have been held.
"""

import json
from base64 import b64encode, urlsafe_b64encode
from contextlib import suppress
from typing import Any, Iterator, Sequence

from raftkv.client.tls import TlsConnector
from raftkv.locks.lock import Holder
from raftkv_cli.connection.connect import is_etcd
from raftkv_cli.connection.probe import probe
from raftkv_cli.connection.settings import Settings
from raftkv_cli.exit_codes import Failed

ENDPOINTS_ASKED = 3
TIMEOUT_SECONDS = 1.0
"""For what a verb can do without. A busy member can need longer, because it loads its console at the first request."""


def answers(settings: Settings, route: str, timeout_s: float = TIMEOUT_SECONDS) -> Iterator[Any]:
    """Yields the JSON response to GET /api/v1/`route` from each of the first three endpoints.

    Members that refuse, or do not answer within `timeout_s`, are skipped.
    """
    if is_etcd(settings) or (settings.user is not None and settings.password is None):
        # Etcd has no console; a password that was prompted for is not in the settings, and is not asked for twice.
        return
    for endpoint in settings.endpoints[:ENDPOINTS_ASKED]:
        with suppress(Failed):
            yield ask(settings, endpoint, route, timeout_s)


def required_answer(settings: Settings, route: str, failure: str) -> Any:
    """Returns the first response to `route`, for a verb that cannot do without it. Each member gets --timeout.

    Raises Failed with the text `failure` and the reason of each member.
    """
    by_reason: dict[str, list[str]] = {}
    for endpoint in settings.endpoints[:ENDPOINTS_ASKED]:
        try:
            return ask(settings, endpoint, route, settings.timeout_seconds)
        except Failed as error:
            by_reason.setdefault(str(error), []).append(endpoint)
    reasons = (f"{', '.join(endpoints)}: {reason}" for reason, endpoints in by_reason.items())
    raise Failed(f"{failure}: {'; '.join(reasons)}")


def ask(settings: Settings, endpoint: str, route: str, timeout_s: float) -> Any:
    """Returns one member's JSON response to GET /api/v1/`route`. Raises Failed with the reason if there is none."""
    tls = None if settings.tls is None else TlsConnector(settings.tls)
    login = f"{settings.user}:{settings.password}".encode()
    credentials = None if settings.user is None else b64encode(login).decode()
    reply = probe(endpoint, f"/api/v1/{route}", timeout_s, tls, credentials)
    if not reply.status:
        raise Failed(reply.text)
    try:
        document = json.loads(reply.text)
        if reply.ok:
            return document
        reason = str(document["message"])
    except (ValueError, LookupError, TypeError):
        reason = f"the response (HTTP status {reply.status}) is not one of the console"
    raise Failed(reason)


def to_id(name: bytes) -> str:
    """Encodes a name as the id that console routes use: URL-safe base64 without padding."""
    return urlsafe_b64encode(name).rstrip(b"=").decode()


def queue_times(settings: Settings, name: bytes, queue: Sequence[Holder]) -> list[float | None]:
    """Returns, for each entry of a lock's queue, the Unix time at which the entry was created.

    A time is None if the member does not know it, or if no member answers.
    """
    for found in answers(settings, f"locks/{to_id(b'lock:' + name)}") if queue else ():
        try:
            tokens = [row["token"] for row in found["holders"]]
            times = [row["since"] for row in [*found["holders"], *found["queue"]]]
        except (LookupError, TypeError):
            continue
        if tokens == [entry.token for entry in queue if entry.holds] and len(times) == len(queue):
            return times  # on a mismatch the queue has changed since the caller read it
    return [None] * len(queue)
