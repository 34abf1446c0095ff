"""A web service that runs on any number of hosts: `uvicorn service:app`.

Every instance merges models, one merge of a model at a time, and follows the settings. One instance leads.
"""

import asyncio
import logging
from contextlib import asynccontextmanager
from typing import AsyncIterator

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

import raftkv
from raftkv import Put


async def count_rounds(election: raftkv.AsyncElection, config: raftkv.AsyncFollow) -> None:
    """The leader's work. It is cancelled when leadership is lost, and the cluster then refuses its writes."""
    while True:
        await election.guard().increment("rounds")
        await asyncio.sleep(float(config.get_text("config/interval", "1")))


async def stay_a_candidate(election: raftkv.AsyncElection, config: raftkv.AsyncFollow) -> None:
    while True:
        try:
            await election.keep_leading(lambda: count_rounds(election, config))  # goes on through outages
        except Exception:  # such as a setting that is no number
            logging.exception("the leader's work has failed")
            await asyncio.sleep(1)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with raftkv.connect() as kv, kv.follow("config/") as config, asyncio.TaskGroup() as tasks:
        election = kv.election("scheduler")
        app.state.kv, app.state.config, app.state.election = kv, config, election
        leading = tasks.create_task(stay_a_candidate(election, config))
        yield
        leading.cancel()  # this instance resigns, so the next one leads at once


app = FastAPI(lifespan=lifespan)


@app.post("/merge/{model}/{shard}")
async def merge(model: int, shard: str) -> dict[str, int]:
    kv: raftkv.AsyncClient = app.state.kv
    wait_s = float(app.state.config.get_text("config/wait", "10"))
    async with kv.lock(f"merges/{model}", timeout=wait_s) as lock:
        record = f"models/{model}/merged/{shard}"
        if earlier := await kv.get(record):  # the caller has repeated its request
            return {"version": int(earlier)}
        version = int(await kv.get(f"models/{model}") or 0) + 1  # the merge itself goes here
        writes = Put(f"models/{model}", str(version)), Put(record, str(version))
        await lock.guard().txn().then(*writes).commit()  # refused if the lock was lost meanwhile
    return {"version": version}


@app.get("/status")
async def status() -> dict[str, bool]:
    return {"leads": app.state.election.held, "config_is_current": app.state.config.is_current}


@app.exception_handler(raftkv.RaftKVError)
async def answer_error(request: Request, error: raftkv.RaftKVError) -> JSONResponse:
    """409: another request has the lock. 503: an outage, a lost lock, or a missing right."""
    return JSONResponse({"error": error.code}, 409 if isinstance(error, raftkv.NotAcquired) else 503)
