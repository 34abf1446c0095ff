"""Slurm's commands for quick tests: each batch job runs at once, on this machine.

It has the names of two nodes, `--exclude`, `--error` and `scancel`, but no queue, resources or time limits. tests/slurm
has the tests with a real Slurm.
"""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

NODES = ("n0", "n1")


def install(folder: Path) -> None:
    """Make the commands in a new folder, which also gets the batch jobs and their output."""
    folder.mkdir()
    for name in ("sbatch", "squeue", "scancel", "scontrol", "sinfo"):
        (folder / name).write_text(f'#!/bin/sh\nexec {sys.executable} -I -S {__file__} {folder} {name} "$@"\n')
        (folder / name).chmod(0o755)


def kill_all(folder: Path) -> None:
    for path in folder.glob("*.pid"):
        send(path, signal.SIGKILL)


def send(job: Path, number: int) -> None:
    if not job.with_suffix(".ended").exists():
        with suppress(ProcessLookupError):
            os.kill(int(job.with_suffix(".pid").read_text()), number)


def sbatch(folder: Path, options: dict[str, str]) -> None:
    script = sys.stdin.read()
    if not (nodes := [node for node in NODES if node not in options.get("--exclude", "").split(",")]):
        sys.exit("sbatch: error: Batch job submission failed: Requested node configuration is not available")
    if "--test-only" in options:
        return
    number = str(len(list(folder.glob("*.sh"))) + 1)
    job = folder / number
    job.with_suffix(".sh").write_text(script)
    row = {"JobID": number, "Comment": options["--comment"], "BatchHost": nodes[0], "StdOut": f"{job}.out"}
    job.with_suffix(".new").write_text(json.dumps(row))
    job.with_suffix(".new").rename(job.with_suffix(".json"))
    errors_path, *_ = *re.findall(r"^#SBATCH --error=(\S+)", script, re.MULTILINE), row["StdOut"]
    with open(row["StdOut"], "a") as output, open(errors_path, "a") as errors:
        subprocess.Popen(
            ["sh", "-c", f"sh -c 'echo $$ > {job}.pid; exec bash {job}.sh'; touch {job}.ended"],
            env={**os.environ, "SLURM_JOB_ID": number, "SLURMD_NODENAME": nodes[0]},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=errors,
            start_new_session=True,
        )
    print(number)


def squeue(folder: Path, options: dict[str, str]) -> None:
    for path in sorted(folder.glob("*.json"), key=lambda path: int(path.stem)):  # as `--sort=i` does
        states = ("COMPLETING", "CANCELLED") if path.with_suffix(".cancelled").exists() else ("RUNNING", "COMPLETED")
        row = {**json.loads(path.read_text()), "RestartCnt": "0", "State": states[path.with_suffix(".ended").exists()]}
        if options.get("--jobs", row["JobID"]) == row["JobID"]:
            columns = (column.split(":") for column in options["--Format"].split(","))
            print("".join(row.get(name, "") + suffix for name, suffix in columns))


if __name__ == "__main__":
    _, folder, command, *words = sys.argv
    options = dict(word.partition("=")[::2] for word in words)
    if command == "sbatch":
        sbatch(Path(folder), options)
    elif command == "squeue":
        squeue(Path(folder), options)
    elif command == "scancel" and "--state" not in options:
        Path(folder, f"{words[-1]}.cancelled").touch()
        send(Path(folder, words[-1]), signal.SIGTERM)
    elif command == "scontrol":
        print(*(f"NodeName={node}" for node in NODES) if "nodes" in words else ["KillWait = 30 sec"], sep="\n")
