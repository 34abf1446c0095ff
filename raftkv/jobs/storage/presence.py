"""Finds the claims of the `job work` machines that do not answer. placement/records.py describes their two leases."""

import json
from typing import Final, Sequence

from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Get
from raftkv.jobs.model.resources import RUNS_COMMANDS
from raftkv.jobs.storage.keys import FleetKeys
from raftkv.jobs.storage.reading import JobReader

_RUNS_COMMANDS: Final = json.dumps(dict(RUNS_COMMANDS))[1:-1].encode()


async def silent_claims(table: JobReader, claims: Sequence[KeyValue]) -> list[KeyValue]:
    """Those of these claims whose worker is a machine of `job work` without a presence lease."""
    # The records are searched as text. The leader does this for each job that exceeds its limit, and decoding the
    # records of a thousand machines each time would delay its clients.
    workers = await table.read_all([Get(table.worker_key(claim.lease)) for claim in claims])
    own = [claim for claim, one in zip(claims, workers, strict=True) if one.kvs and _RUNS_COMMANDS in one.kvs[0].value]
    if not own:
        return []
    records = b"".join(entry.value for entry in (await table.kv.range(prefix=FleetKeys(table.prefix).machines)).kvs)
    return [claim for claim in own if _name_field(claim) not in records]


def _name_field(claim: KeyValue) -> bytes:
    return b'"name": ' + json.dumps(claim.value.decode(errors="replace")).encode()
