"""Starts and drives the real programs. They listen on loopback only, and their telemetry is off."""

import json
import os
import re
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

from raftkv_jepsen.machines.process import Process, raftkv_environment
from tests.support import waiting

HERE = Path(__file__).parent
PAGE = HERE.parents[1] / "docs" / "integrations.md"
DEADLINE_S = 240  # on a busy machine, these programs take a minute to start


def wait_until(condition, what, seen=None):
    return waiting.wait_until(condition, what, deadline_s=DEADLINE_S, seen=seen, interval_s=0.5)


def example(containing, page=PAGE):
    """The one of the page with this text."""
    (found,) = (code for code in re.findall(r"```\w+\n(.*?)```", page.read_text(), re.DOTALL) if containing in code)
    assert found.count("\n") <= 20
    return found


def waiter(pool, seen=None):
    """The request that waits, as soon as there is one."""
    return wait_until(lambda: next((row for row in pool.queue() if row.state == "waiting"), None), "a request", seen)


def kill(process):
    """With its children."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait_exit()


class Program:
    """A folder, and the processes that were started in it."""

    NAME = ""

    def __init__(self, cluster, directory, home=None):
        """`home`: the virtual environment, if it is not that of `make test-orchestrators`."""
        self.directory = directory
        self.environment = raftkv_environment({"RAFTKV_ENDPOINTS": cluster.endpoints, "DO_NOT_TRACK": "1"})
        self.environment["PATH"] = f"{(home or self.home()) / 'bin'}{os.pathsep}{os.environ['PATH']}"
        self._processes = []

    @classmethod
    def home(cls):
        return Path(sys.prefix, cls.NAME)

    def start(self, command, *arguments):
        log = self.directory / f"{len(self._processes)}.log"
        program = shutil.which(command, path=self.environment["PATH"])
        self._processes.append(Process([program, *map(str, arguments)], log, environment=self.environment))
        return self._processes[-1]

    def run(self, *command):
        return self.output(self.start(*command))

    @staticmethod
    def output(process):
        """When it has succeeded."""
        assert process.wait_exit(DEADLINE_S) == 0, process.log_text()
        return process.log_text()

    def call(self, path, body=None, method=None):
        """Its HTTP API."""
        data = None if body is None else json.dumps(body).encode()
        request = Request(self.url + path, data, {"Content-Type": "application/json", **self.headers}, method=method)
        with build_opener(ProxyHandler({})).open(request, timeout=60) as answer:
            return json.load(answer)

    def wait_for_answer(self, path, process):
        def answer():
            assert process.exit_code is None, process.log_text()
            with suppress(OSError):
                return self.call(path)

        return wait_until(answer, f"an answer to {path}", process.log_text)

    def close(self):
        for process in self._processes:
            process.send(signal.SIGTERM)
        for process in self._processes:
            with suppress(AssertionError):
                process.wait_exit(20)
            kill(process)


class Airflow(Program):
    """API server, DAG processor, triggerer, and a scheduler with two workers."""

    NAME = "airflow"

    def set_up(self, port):
        self.url, self.headers = f"http://127.0.0.1:{port}", {}
        settings = {
            "API__BASE_URL": self.url,
            "API_AUTH__JWT_SECRET": "test" * 16,
            "CORE__EXECUTION_API_SERVER_URL": f"{self.url}/execution/",
            "CORE__EXECUTOR": "LocalExecutor",
            "CORE__PARALLELISM": "2",
            "CORE__LOAD_EXAMPLES": "False",
            "CORE__DAGS_ARE_PAUSED_AT_CREATION": "False",
            "CORE__DAGBAG_IMPORT_TIMEOUT": "200",
            "CORE__SIMPLE_AUTH_MANAGER_ALL_ADMINS": "True",
            "DAG_PROCESSOR__DAG_FILE_PROCESSOR_TIMEOUT": "200",
            "DAG_PROCESSOR__MIN_FILE_PROCESS_INTERVAL": "3600",
            "WORKERS__EXECUTION_API_TIMEOUT": "60",
        }
        self.environment |= {f"AIRFLOW__{name}": value for name, value in settings.items()}
        self.environment["AIRFLOW_HOME"] = str(self.directory)
        dags = self.directory / "dags"
        dags.mkdir()
        shutil.copy(HERE / "scripts" / "airflow_dags.py", dags)
        (dags / "nightly.py").write_text(example("'.[airflow]'"))
        self.run("airflow", "db", "migrate")
        server = self.start("airflow", "api-server", "--host", "127.0.0.1", "--port", port)
        processor = self.start("airflow", "dag-processor")
        self.start("airflow", "scheduler", "--skip-serve-logs")
        self.start_triggerer()
        self.headers = {"Authorization": "Bearer " + self.wait_for_answer("/auth/token", server)["access_token"]}
        self.url += "/api/v2"
        self.call("/pools", {"name": "slot", "slots": 1})
        for dag in ("nightly", "hold"):
            self.wait_for_answer(f"/dags/{dag}", processor)

    def start_triggerer(self):
        self.triggerer = self.start("airflow", "triggerer", "--skip-serve-logs")

    def trigger(self, dag, run, **params):
        self.call(f"/dags/{dag}/dagRuns", {"dag_run_id": run, "logical_date": None, "conf": params})
        return Run(self, dag, run)


class Run:
    """Of a DAG."""

    def __init__(self, airflow, dag, run):
        self._airflow, self._dag, self._run = airflow, dag, run
        self._path = f"/dags/{dag}/dagRuns/{run}"

    def states(self):
        return [task["state"] for task in self._airflow.call(f"{self._path}/taskInstances")["task_instances"]]

    def wait(self, *states):
        wait_until(lambda: self.states() == list(states), f"{states}", lambda: (self.states(), self.log()[-3000:]))

    def log(self):
        folder = self._airflow.directory / "logs" / f"dag_id={self._dag}" / f"run_id={self._run}"
        return "".join(path.read_text() for path in sorted(folder.rglob("*.log")))

    def result(self, task):
        return self._airflow.call(f"{self._path}/taskInstances/{task}/xcomEntries/return_value")["value"]

    def clear(self):
        self._airflow.call(f"{self._path}/clear", {"dry_run": False})

    def mark_failed(self):
        self._airflow.call(self._path, {"state": "failed"}, "PATCH")


class Prefect(Program):
    """With its server."""

    NAME = "prefect"

    def set_up(self, port):
        self.url, self.headers = f"http://127.0.0.1:{port}/api", {}
        self.environment |= {
            "PREFECT_HOME": str(self.directory),
            "PREFECT_API_URL": self.url,
            "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
            "PREFECT_CLOUD_ENABLE_ORCHESTRATION_TELEMETRY": "false",
            "PREFECT_SERVER_UI_ENABLED": "false",
        }
        server = self.start("prefect", "server", "start", "--host", "127.0.0.1", "--port", port, "--no-services")
        self.wait_for_answer("/health", server)


class Dagster(Program):
    """Its command line needs no server."""

    NAME = "dagster"

    def set_up(self, port):
        self.environment["DAGSTER_HOME"] = str(self.directory)
        (self.directory / "dagster.yaml").write_text("telemetry:\n  enabled: false\n")
