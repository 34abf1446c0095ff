"""Machines with GPUs and their jobs, for the tests of the fleet."""

import asyncio

from raftkv import NewJob

GPUS = {"cpu": 16, "gpu": 8}


def job(job_id, seconds=1000, **options):
    resources = {name: options.pop(name) for name in ("gpu", "cpu", "model", "gpu_model") if name in options}
    return NewJob(str(seconds), job_id=job_id, resources=resources, **options)


async def with_machines(site, *names, resources=GPUS, **options):
    for name in names:
        site.add(name, resources, **options)
    await asyncio.sleep(1)
