"""The dispatchers of a queue (`raftkv job dispatch`), below `NAME/raftkv.dispatchers/`.

| key | is | on a lease of |
|---|---|---|
| `about/NAME` | `DispatcherRecord`, as JSON | a week, so that a dispatcher which has stopped is still listed |
| `nodes/NAME` | the names of the executor's nodes, as JSON. Only a drain needs them | the same lease |
| `present/NAME/pLEASE` | one process of that dispatcher answers. The value is a digest of its settings | some seconds |

They are neither in `v/` nor in `raftkv.fleet/m/`: workers and placers of all versions would leave jobs to them, offer
them jobs, and count them for jobs with several workers.
"""

import json
from contextlib import suppress
from typing import Final, NamedTuple, Sequence

from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.paging import page, read
from raftkv.client.results import KeyValue
from raftkv.jobs.model.job import Job
from raftkv.jobs.model.resources import FOR_SLURM, GPU_MODEL, RUNS_COMMANDS, has_all, user_resources
from raftkv.jobs.storage.keys import DispatcherKeys

SLURM: Final = "slurm"
AMOUNTS: Final = ("gpu", "cpu", "mem_gb")
"""The resources that an executor allocates."""


class DispatcherRecord(NamedTuple):
    """What a dispatcher accepts. Processes that share their launches share the record, too."""

    executor: str
    scope: str
    """The digest that begins the ids of its launches."""
    host: str = ""
    takes_all: bool = False
    """This is false with --no-all-jobs."""
    gpu_models: Sequence[str] = ()
    cluster: str = ""
    """The name of Slurm's cluster."""
    lost: Sequence[str] = ()
    """The launches, as workers, that have a claim and whose nodes the executor cannot reach."""
    is_silent: bool = False
    """No process of it answers. This is not stored."""

    @property
    def name(self) -> str:
        """It stays the same after a restart on any host."""
        return dispatcher_name(self.executor, self.scope)

    @property
    def absence(self) -> str:
        return f"the dispatcher {self.name} on {self.host} is not answering"

    def refusal(self, job: Job) -> str:
        """Why the dispatcher never launches a job with these options, or ""."""
        wanted = user_resources(job.resources)
        model = wanted.pop(GPU_MODEL, None)
        if job.workers > 1:
            advice = "; ask Slurm for nodes with --sbatch nodes=NUMBER" if self.executor == SLURM else ""
            return f"only `raftkv job work` has --workers{advice}"
        if job.sigterm:
            return "only `raftkv job work` has --sigterm"
        for name, amount in wanted.items():
            if name == "gpu" and isinstance(amount, str):
                meant, _, count = amount.partition(":")
                return f"gpu is a number, so write gpu={count or 1},{GPU_MODEL}={meant}"
            if name not in AMOUNTS or isinstance(amount, str):
                return f"it takes numbers for {', '.join(AMOUNTS)}, and not {name}={amount}"
        if model is not None and self.executor != SLURM:
            return f"it takes no {GPU_MODEL}, so choose the nodes in its template"
        is_for_slurm = has_all(job.resources, FOR_SLURM)
        if is_for_slurm and self.executor != SLURM:
            return "only `raftkv job dispatch slurm` has --sbatch and #SBATCH lines"
        if not (self.takes_all or is_for_slurm) and (model is not None or has_all(job.resources, RUNS_COMMANDS)):
            return f"with --no-all-jobs, it leaves --here, --directory, --env and {GPU_MODEL} to `raftkv job work`"
        if model is not None and not wanted.get("gpu"):
            return f"{GPU_MODEL} needs a number of GPUs, so add gpu=1"
        if model is not None and str(model).lower() not in map(str.lower, self.gpu_models):
            known = ", ".join(self.gpu_models) or "no named models, so try --sbatch constraint=FEATURE"
            return f"Slurm has no {GPU_MODEL}={model}; it has {known}"
        return ""

    def pack(self) -> bytes:
        return json.dumps({name: value for name, value in self._asdict().items() if name != "is_silent"}).encode()


def dispatcher_name(executor: str, scope: str) -> str:
    return f"{executor}-{scope}"


def is_launch(worker: str) -> bool:
    """Whether a worker's name has the form of a launch's, so that the dispatchers may know more about it."""
    return "/" in worker.rpartition(":")[2]


def has_launched(dispatcher: str, worker: str) -> bool:
    """Whether a worker, which a launch names NODE:SCOPE/ID, is a launch of the dispatcher with this name."""
    scope, slash, _ = worker.rpartition(":")[2].partition("/")
    return bool(slash) and dispatcher.partition("-")[2] == scope


def link_to_pod(name: str) -> str:
    """The link of a job that runs in this pod, as kubectl takes it."""
    return f"pod/{name}"


def is_link_to_pod(link: str) -> bool:
    return link.startswith(link_to_pod(""))


def lost_launches(dispatchers: Sequence[DispatcherRecord]) -> set[str]:
    """The names of the workers that are launches on a node which does not answer."""
    return {worker for one in dispatchers for worker in one.lost}


def cannot_run(refusal: object) -> str:
    return f"the dispatcher cannot run it: {refusal}"


def why_not_dispatched(job: Job, dispatchers: Sequence[DispatcherRecord]) -> str:
    """Why none of these dispatchers, of which there is at least one, launches a job. It is "" if one does."""
    if able := [one for one in dispatchers if not one.refusal(job)]:
        return able[0].absence if all(one.is_silent for one in able) else ""
    return cannot_run(min(dispatchers, key=lambda one: one.is_silent).refusal(job))


async def read_dispatchers(kv: ClientOperations, prefix: bytes) -> list[DispatcherRecord]:
    """The dispatchers of the queue with this prefix, by name."""
    keys = DispatcherKeys(prefix)
    stored, presences = await read(kv, page(keys.record("")), page(keys.presences, keys_only=True))
    present = {entry.key[len(keys.presences) :].partition(b"/")[0] for entry in presences.kvs}
    records = (one for entry in stored.kvs if (one := _unpack(entry)) and entry.key == keys.record(one.name))
    return [one._replace(is_silent=one.name.encode() not in present) for one in records]


def _unpack(entry: KeyValue) -> DispatcherRecord | None:
    """Other values, and the fields of later versions, are ignored."""
    with suppress(ValueError, RecursionError):
        match json.loads(entry.value):
            case {
                "executor": str(executor),
                "scope": str(scope),
                "host": str(host),
                "takes_all": bool(takes_all),
                "gpu_models": list(models),
                "cluster": str(cluster),
                **more,
            } if f"{executor}{scope}".isalnum():
                lost = [*map(str, named)] if isinstance(named := more.get("lost"), list) else []
                return DispatcherRecord(executor, scope, host, takes_all, [*map(str, models)], cluster, lost or ())
    return None


async def read_dispatched_machines(kv: ClientOperations, prefix: bytes) -> set[str]:
    """The names that can be drained because of dispatchers: their own, and those of their executors' nodes."""
    found = set()
    for record in await read_dispatchers(kv, prefix):
        found.add(record.name)
        with suppress(ValueError, TypeError, RecursionError):
            if (entry := await kv.get_kv(DispatcherKeys(prefix).nodes(record.name))) is not None:
                found.update(map(str, json.loads(entry.value)))
    return found
