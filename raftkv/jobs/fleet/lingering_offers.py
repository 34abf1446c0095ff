"""Keeps room for a moment after the offer of a job has left its machine.

After a job has finished, placers and machines need a few rounds to learn of each other's changes. Meanwhile another
machine can look better than it is. Without this delay, a later job would take the room that a large job has waited
hours for, just before its offer comes back.
"""

import asyncio
from collections import defaultdict
from typing import Container, Final

from raftkv.client.process.clock import monotonic
from raftkv.jobs.fleet.mirror import Mirror
from raftkv.jobs.placement.records import Offer, is_next, unpack_offer

KEPT_S: Final = 1.0


class LingeringOffers:
    """The offers of one placer that its plans no longer contain. `changed` is set when the time of one is over."""

    def __init__(self, mirror: Mirror, changed: asyncio.Event) -> None:
        self._mirror = mirror
        self._changed = changed
        self._until: dict[bytes, float] = {}

    def __contains__(self, key: bytes) -> bool:
        return key in self._until

    def offers(self, planned: Container[bytes]) -> dict[bytes, Offer]:
        """The stored offers that stay although their keys are not planned, changed so that they only reserve room.

        An offer stays if its job was the next one on that machine, and only while the job is queued.
        """
        mirror, now = self._mirror, monotonic()
        on_machine: defaultdict[int, list[bytes]] = defaultdict(list)
        left = []
        for key, presence, job_id in mirror.offered():
            on_machine[presence].append(key)
            if key not in planned and mirror.is_queued(job_id) and presence in mirror.machines:
                left.append((key, presence))
        staying, until = {}, {}
        for key, presence in left:
            if (offer := unpack_offer(mirror.offers[key])) is None:
                continue
            if key in self._until:
                until[key] = self._until[key]
            elif self._is_next(offer, presence, on_machine[presence]):
                until[key] = now + KEPT_S
                asyncio.get_running_loop().call_later(KEPT_S, self._changed.set)
            if now < until.get(key, now):
                staying[key] = offer._replace(has_left=True)
        self._until = until
        return staying

    def _is_next(self, offer: Offer, presence: int, keys: list[bytes]) -> bool:
        offers = [other for key in keys if (other := unpack_offer(self._mirror.offers[key]))]
        return is_next(offer, self._mirror.machines[presence], offers)
