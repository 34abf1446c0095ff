"""Slurm's commands for a test of something else: each batch job runs at once, on this machine.

It has no time limits, signals or nodes. tests/slurm has the tests with a real Slurm.
"""

import json
import os
import subprocess
import sys
from pathlib import Path


def install(folder: Path) -> None:
    """Make the commands in a new folder, which also gets the batch jobs and their output."""
    folder.mkdir()
    for name in ("sbatch", "squeue", "scancel", "scontrol"):
        (folder / name).write_text(f'#!/bin/sh\nexec {sys.executable} -I -S {__file__} {folder} {name} "$@"\n')
        (folder / name).chmod(0o755)


def sbatch(folder: Path, options: dict[str, str]) -> None:
    number = str(len(list(folder.glob("*.sh"))) + 1)
    job = folder / number
    job.with_suffix(".sh").write_text(sys.stdin.read())
    job.with_suffix(".new").write_text(json.dumps({"JobID": number, "Comment": options["--comment"]}))
    job.with_suffix(".new").rename(job.with_suffix(".json"))
    with job.with_suffix(".out").open("w") as output:
        subprocess.Popen(
            ["sh", "-c", f"bash {job}.sh; touch {job}.ended"],
            env={**os.environ, "SLURM_JOB_ID": number, "SLURMD_NODENAME": "node"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )


def squeue(folder: Path, options: dict[str, str]) -> None:
    for path in sorted(folder.glob("*.json")):
        state = "COMPLETED" if path.with_suffix(".ended").exists() else "RUNNING"
        row = {**json.loads(path.read_text()), "RestartCnt": "0", "State": state, "BatchHost": "node"}
        if options.get("--jobs", row["JobID"]) == row["JobID"]:
            columns = (column.split(":") for column in options["--Format"].split(","))
            print("".join(row.get(name, "") + suffix for name, suffix in columns))


if __name__ == "__main__":
    _, folder, command, *words = sys.argv
    options = dict(word.partition("=")[::2] for word in words)
    if command == "sbatch" and "--test-only" not in options:
        sbatch(Path(folder), options)
    elif command == "squeue":
        squeue(Path(folder), options)
