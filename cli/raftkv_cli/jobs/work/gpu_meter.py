"""Samples how busy the GPUs of running jobs are. A device has one job, so no process has to be identified."""

import asyncio
import re
from contextlib import contextmanager
from time import monotonic
from typing import Final, Iterator, Mapping, NamedTuple, Sequence

from raftkv_cli.jobs.work.gpus import NoAnswer, ask_nvidia_smi

QUERY: Final = ("nvidia-smi", "--query-gpu=uuid,utilization.gpu,memory.used", "--format=csv,noheader,nounits")
"""This is apart from the query in gpus.py, so that no answer to it can make a GPU count as lost."""
PAUSE_SECONDS: Final = 5.0
SAMPLES_MIN: Final = 3
SAMPLE_SECONDS_MAX: Final = 30.0
"""A sample stands for the time since the previous one, but not for more than this."""

# In place of a number, nvidia-smi prints a text such as [N/A]: for the utilization of a GPU that is split by MIG, and
# for the memory of a GPU that has none of its own.
_ROW: Final = re.compile(r"^(GPU-[^,\n]+), *(\d{1,3}), *(\d{1,9}(?=\s*$))?", re.MULTILINE)


class Reading(NamedTuple):
    """One row of nvidia-smi's answer."""

    busy: float
    """The share of the last second, or of a part of it, in which at least one kernel was running."""
    memory_mib: int | None


class GpuSamples:
    """The samples of one attempt's devices."""

    def __init__(self, uuids: Sequence[str] = ()) -> None:
        self._uuids = uuids
        self._began_at = self._sampled_at = monotonic()
        self._count = 0
        self._covered_seconds = 0.0
        self._busy_seconds = 0.0
        self._peak_mib: int | None = None

    def add(self, readings: Mapping[str, Reading]) -> None:
        """Adds a sample, which counts only if it has all devices of the attempt."""
        seconds, self._sampled_at = min(monotonic() - self._sampled_at, SAMPLE_SECONDS_MAX), monotonic()
        if not all(uuid in readings for uuid in self._uuids):
            return
        own = [readings[uuid] for uuid in self._uuids]
        self._count += 1
        self._covered_seconds += seconds
        self._busy_seconds += seconds * sum(each.busy for each in own) / len(own)
        if known := [each.memory_mib for each in own if each.memory_mib is not None]:
            self._peak_mib = max(self._peak_mib or 0, *known)

    def result(self) -> dict[str, float]:
        """The fields of `used` in `Job.logs`. It is empty unless the samples cover at least half of the attempt."""
        if self._count < SAMPLES_MIN or 2 * self._covered_seconds < monotonic() - self._began_at:
            return {}
        memory = {} if self._peak_mib is None else {"gpu_mem_gb": round(self._peak_mib / 1024, 3)}
        return {"gpu_busy": round(self._busy_seconds / self._covered_seconds, 3), **memory}


class GpuMeter:
    """One call of nvidia-smi serves all jobs of a worker. `uuids` has the names of the devices by their UUIDs."""

    def __init__(self, uuids: Mapping[str, str], environment: Mapping[str, str]) -> None:
        self._uuids = {name: uuid for uuid, name in uuids.items() if uuid.startswith("GPU-")}  # not MIG instances
        self._environment = environment
        self._running: set[GpuSamples] = set()

    @contextmanager
    def sampling(self, devices: Sequence[str]) -> Iterator[GpuSamples]:
        """Samples these devices during the block, provided that nvidia-smi knows all of them."""
        samples = GpuSamples([self._uuids.get(name, "") for name in devices])
        if devices and all(name in self._uuids for name in devices):
            self._running.add(samples)
        try:
            yield samples
        finally:
            self._running.discard(samples)

    async def keep_sampling(self) -> None:
        while True:
            await asyncio.sleep(PAUSE_SECONDS)
            # A job that starts during the query must not get a sample of the job that had its device before.
            if running := [*self._running]:
                readings = await self._read()
                for samples in running:
                    samples.add(readings)

    async def _read(self) -> dict[str, Reading]:
        try:
            text, _ = await ask_nvidia_smi(QUERY, self._environment)
        except (FileNotFoundError, NoAnswer):
            return {}
        # The exit code is not 0 if any GPU has a fault, but the rows of the others are valid.
        rows = _ROW.findall(text)
        return {uuid: Reading(min(int(busy), 100) / 100, int(mib) if mib else None) for uuid, busy, mib in rows}
