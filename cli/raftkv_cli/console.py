"""What members tell only on the routes of the console (docs/console-routes.md): names,
and since when locks and Celery's messages are held.
"""

import json
from base64 import b64encode, urlsafe_b64encode
from typing import Any, Iterator, Sequence

from raftkv.client.recipes.lock import Holder
from raftkv.client.tls import TlsConnector
from raftkv_cli.connect import is_etcd
from raftkv_cli.probe import probe
from raftkv_cli.settings import Settings

TIMEOUT_SECONDS = 1.0


def answers(settings: Settings, route: str, timeout_s: float = TIMEOUT_SECONDS) -> Iterator[Any]:
    """What the first members answer to GET /api/v1/`route`; nothing from those that do not answer at once."""
    if is_etcd(settings) or (settings.user is not None and settings.password is None):
        return  # the password was asked for, and is not asked for again
    tls = None if settings.tls is None else TlsConnector(settings.tls)
    login = f"{settings.user}:{settings.password}".encode()
    credentials = None if settings.user is None else b64encode(login).decode()
    for endpoint in settings.endpoints[:3]:
        reply = probe(endpoint, f"/api/v1/{route}", timeout_s, tls, credentials)
        if reply.ok:
            try:
                yield json.loads(reply.text)
            except ValueError:
                pass


def to_id(name: bytes) -> str:
    """The id of a name, as routes contain it."""
    return urlsafe_b64encode(name).rstrip(b"=").decode()


def queue_times(settings: Settings, name: bytes, queue: Sequence[Holder]) -> list[float | None]:
    """For each entry of a lock's queue the Unix time at which it was made; None if no member knows it,
    or none answers.
    """
    for found in answers(settings, f"locks/{to_id(b'lock:' + name)}") if queue else ():
        try:
            tokens = [row["token"] for row in found["holders"]]
            times = [row["since"] for row in [*found["holders"], *found["queue"]]]
        except (LookupError, TypeError):
            continue
        if tokens == [entry.token for entry in queue if entry.holds] and len(times) == len(queue):
            return times  # otherwise the queue has changed meanwhile
    return [None] * len(queue)
