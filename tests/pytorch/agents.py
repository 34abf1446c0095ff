"""Starts torchrun agents, and waits for their states."""

import pytest

import raftkv
from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.rendezvous.runs import show_run
from tests.pytorch.programs import STEPS, output_of
from tests.support.waiting import wait_until


@pytest.fixture
def agent(fork, shared_cluster):
    """Starts one torchrun with one worker. `address` is that of its host."""

    def start(run_id, *words, nodes="1", conf="", options=(), address="127.0.0.1", endpoints="", **environment):
        return fork(
            *("torchrun", "--rdzv-backend=raftkv"),
            *(f"--rdzv-endpoint={endpoints or shared_cluster.endpoints}", f"--nnodes={nodes}", "--nproc-per-node=1"),
            *([f"--rdzv-id={run_id}"] if run_id else []),
            *([f"--rdzv-conf={conf}"] if conf else []),
            *("--monitor-interval=0.2", f"--local-addr={address}", *options),
            *("--run-path", "--start-method=fork", STEPS, *words),
            **environment,
        )

    return start


def wait_for(agent, text, deadline_s=90):
    wait_until(lambda: text in output_of(agent) or agent.poll() is not None, text, deadline_s=deadline_s)
    assert text in output_of(agent), output_of(agent)[-4000:]


def fails(agent, deadline_s=120):
    """What it has said, once it has ended with an error."""
    assert agent.wait(deadline_s) == 1, output_of(agent)[-4000:]
    return output_of(agent)


def states(cluster, run_id):
    with raftkv.Client(cluster.endpoints) as kv:
        return [one.state for shown in run(show_run(blocking(kv), run_id)) for one in shown.participants]


@pytest.fixture
def shell(fork, shared_cluster, tmp_path):
    """Starts one torchrun whose worker is a line of the shell."""

    def start(run_id, line, nodes, conf="ttl=30", endpoints=""):
        return fork(
            *("torchrun", "--rdzv-backend=raftkv", f"--rdzv-endpoint={endpoints or shared_cluster.endpoints}"),
            *(f"--rdzv-id={run_id}", f"--rdzv-conf={conf}", f"--nnodes={nodes}", "--max-restarts=1"),
            *("--local-addr=127.0.0.1", "--no-python", "sh", "-c", f"cd {tmp_path}; {line}"),
        )

    return start
