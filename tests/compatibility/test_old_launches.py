"""Batch jobs and pods outlast an upgrade of their dispatcher. The texts here are those that version 0.9.0 writes."""

import json

from raftkv_cli.jobs.dispatch import kubernetes, squeue
from raftkv_cli.jobs.dispatch.executor import Assignment, digest
from raftkv_cli.jobs.dispatch.slurm import Slurm
from tests.support.moves import endpoints_of

SCOPE = "5ac3e291"
TEMPLATE = "#!/bin/bash\n#SBATCH --time=4:00:00\n"
VERSION = "1445468d"
"""The digest of TEMPLATE. A pending launch with another one would lose its place in the executor's queue."""


def test_the_scope_is_kept():
    assert digest(1234567890123, "train", "cluster 1000") == SCOPE


def test_the_assignment_of_a_pending_launch_is_understood():
    written = json.loads(f'{{"executor": "slurm", "scope": "{SCOPE}", "order": 7, "grace_s": 30.0, "limit_s": 0.0}}')
    assert written.items() <= Assignment(**written)._asdict().items()


def test_batch_jobs_are_recognized(monkeypatch):
    empty = squeue.BatchJob(*[""] * len(squeue.BatchJob._fields))
    pending = empty._replace(id="12", run="0", state="PENDING", comment=f"raftkv:{SCOPE}:{VERSION}:7:fit%201 notes")
    claimed = empty._replace(id="13", run="1", state="RUNNING", comment="somebody has changed this")
    monkeypatch.setattr(squeue, "batch_jobs", lambda selection: [pending, claimed])
    slurm = Slurm(TEMPLATE, "train", 60, {}, endpoints_of("n1:1"), print)
    found = slurm.launches(SCOPE, {"tune": f"node-1:{SCOPE}/13/1"})
    assert [launch[:4] for launch in found] == [
        (f"{SCOPE}/12/0", "fit 1", 7, "pending"),
        (f"{SCOPE}/13/1", "tune", 0, "running"),
    ]


def test_pods_are_recognized(monkeypatch):
    mark = '["train-0", "fit", 7, "main", "16a73fb6"]'
    metadata = {"name": "train-0", "uid": "01234567-89ab-cdef-0123-456789abcdef", "annotations": {"raftkv/job": mark}}
    pod = {"metadata": {**metadata, "creationTimestamp": ""}, "spec": {}, "status": {"phase": "Pending"}}
    answers = {f"/pods?labelSelector=raftkv/dispatcher={SCOPE}": {"items": [pod]}}
    monkeypatch.setattr(kubernetes, "request", lambda verb, url: answers[url])
    found = kubernetes.Kubernetes("kind: Pod\n", "train", 60, "nvidia.com/gpu", "", print).launches(SCOPE, {})
    assert [launch[:4] for launch in found] == [(f"{SCOPE}/01234567-89ab-cdef", "fit", 7, "pending")]
