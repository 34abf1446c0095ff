"""The DAGs of test_airflow.py. A run has the name of its pool, and its task ends when a key is written."""

import os
from contextlib import suppress

from airflow.providers.standard.operators.bash import BashOperator
from airflow.providers.standard.sensors.time_delta import WaitSensor
from airflow.sdk import DAG, task

import raftkv
from raftkv.integrations.airflow import PoolMixin, PoolOperator, pool_task

POOL = "{{ run_id }}"
LIMITS = {"ttl": 120, "max_wait": 0, "max_run": 0}


class GpuBash(PoolMixin, BashOperator):
    pass


class Deferring(PoolMixin, WaitSensor):
    pass


with DAG("bash"):
    command = 'echo $$ $RAFTKV_GRANT_TOKEN > "$AIRFLOW_HOME/{{ run_id }}.pid"; exec sleep 600'
    GpuBash(task_id="bash", bash_command=command, raftkv_pool=POOL, demand={"gpu": 1})

with DAG("mapped"):

    @task
    def demands():
        return [{"gpu": 3}, {"gpu": 4}]

    @pool_task(POOL, {"gpu": 1})
    async def double(number):
        return 2 * number

    def used(run_id, grant):
        with raftkv.Client() as kv:
            grant.guard().append(f"{run_id}/used", str(kv.pool(run_id).explain(grant.id).demand[run_id]["gpu"]))

    PoolOperator.partial(task_id="used", python_callable=used, raftkv_pool=POOL).expand(demand=demands())
    double.expand(number=[21])

with DAG("mistakes"):
    Deferring(task_id="defers", time_to_wait=1, deferrable=True, raftkv_pool=POOL, demand={"gpu": 1})
    GpuBash(task_id="option", bash_command="true", raftkv_pool=POOL, demand={"gpu": 1}, pool_options={"wieght": 1})
    GpuBash(task_id="text", bash_command="true", raftkv_pool=POOL, demand={"gpu": "many"})
    GpuBash(task_id="large", bash_command="true", raftkv_pool=POOL, demand={"gpu": 5})

with DAG("hold", params=LIMITS):

    @pool_task(POOL, {"gpu": "{{ 2 + 2 }}"}, {name: f"{{{{ params.{name} }}}}" for name in LIMITS}, pool="slot")
    def hold(run_id=None, grant=None):
        with raftkv.Client() as kv:
            grant.guard().put(f"{run_id}/pid", str(os.getpid()))
            end = None
            while end is None:
                with suppress(Exception):  # as a task that skips a failed batch
                    end = kv.wait(f"{run_id}/end", timeout=600).value
            if end == b"fail":
                raise ValueError("as asked")
        return grant.id

    hold()
