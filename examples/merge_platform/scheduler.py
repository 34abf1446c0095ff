"""Merges each model once in each period, on machines that run `raftkv job work`. examples/merge_platform/README.md
explains it.

    python scheduler.py platform.toml

Start it on two or three hosts, and again whenever it exits. All submit the same ids, so each job exists only once.
"""

import shlex
import sys
import time
import tomllib
from pathlib import Path
from typing import Any

import raftkv


def new_merge(model: str, result: Path, platform: dict[str, Any]) -> raftkv.NewJob:
    """The result counts, and not the exit code: an attempt may find it there, or exit with 0 and not have made it."""
    path = shlex.quote(str(result))
    merge = f"{platform['command']} {shlex.quote(model)} {path}"
    return raftkv.NewJob(
        f"test -e {path} || ({merge}); code=$?; test -e {path} || exit $((code ? code : 1))",
        job_id=result.name,
        labels={"model": model},
        resources={"merges": 1, "mem_gb": platform["models"][model]},
        attempts=platform["attempts"],
        run_limit=platform["too_long_s"],
        retry_timed_out=True,
        keep=platform["keep_s"],
        keep_failed=platform["keep_s"],
    )


def schedule(jobs: Any, platform: dict[str, Any]) -> None:
    """One round. All that it has to know is in the cluster."""
    folder, period = Path(platform["folder"]), int(time.time() // platform["every_s"])
    known = jobs.list()
    ids, busy = {job.id for job in known}, {job.labels.get("model") for job in known if not job.has_ended}
    results = {model: folder / f"{model}.{period}" for model in platform["models"] if model not in busy}
    jobs.submit_all(new_merge(model, result, platform) for model, result in results.items() if result.name not in ids)


def main(platform: dict[str, Any]) -> None:
    """The process exits on any error, and the other schedulers go on."""
    with raftkv.Client(timeout=60) as kv, kv.jobs("merge") as jobs:
        while True:
            schedule(jobs, platform)
            time.sleep(platform["look_s"])


if __name__ == "__main__":
    main(tomllib.loads(Path(sys.argv[1]).read_text()))
