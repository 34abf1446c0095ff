"""PostgreSQL with two standbys. A commit is durable on two of three processes, as a write of raftkv is."""

import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Iterator

from processes import HOST, BenchError, die_with_parent, free_ports, wait_until

USER = "postgres"


def programs() -> Path:
    """The folder of PostgreSQL's programs: that on the PATH, or Debian's newest."""
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))
    if not found:
        raise BenchError("PostgreSQL is not installed: run tools/install_packages.sh postgresql")
    return found[-1].parent


@contextmanager
def postgresql() -> Iterator[str]:
    """Yields the address of the primary. The processes and their data end with the block."""
    folder, ports = programs(), free_ports(3)
    with ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-postgresql-")))
        options: dict[str, Any] = {"cwd": data, "stdin": subprocess.DEVNULL}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            shutil.chown(data, USER)
            options.update(user=USER, group=USER, extra_groups=[])
        primary = ["-h", HOST, "-p", str(ports[0]), "-U", USER]

        def run(program: str, *words: str, check: bool = True) -> str:
            done = subprocess.run([folder / program, *words], capture_output=True, text=True, check=False, **options)
            if check and done.returncode:
                raise BenchError(f"{program} ended with {done.returncode}: {done.stderr}")
            return done.stdout.strip()

        def ask(query: str) -> str:
            return run("psql", *primary, "-XAtc", query, check=False)

        def start(number: int) -> None:
            settings = {"listen_addresses": HOST, "port": ports[number], "unix_socket_directories": ""}
            settings["synchronous_standby_names"] = "ANY 1 (*)"
            words = [f"--{name}={value}" for name, value in settings.items()]
            with (data / f"{number}.log").open("ab") as log:
                process = subprocess.Popen(
                    [folder / "postgres", "-D", str(number), *words],
                    stdout=log,
                    stderr=log,
                    preexec_fn=die_with_parent,
                    start_new_session=True,
                    **options,
                )
            stack.callback(process.wait)
            stack.callback(process.send_signal, signal.SIGQUIT)

        run("initdb", "-D", "0", "-U", USER, "--auth=trust", "--encoding=UTF8", "--no-sync")
        start(0)
        wait_until(lambda: ask("select 1") == "1", "PostgreSQL ready", 60, 0.2)
        for number in (1, 2):
            run("pg_basebackup", *primary, "-D", str(number), "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
            start(number)
        standbys = "select count(*) from pg_stat_replication where sync_state = 'quorum' and state = 'streaming'"
        wait_until(lambda: ask(standbys) == "2", "two synchronous standbys", 60, 0.2)
        os.sync()  # or the copies would be written to the disk during the first measurement
        yield f"postgresql://{USER}@{HOST}:{ports[0]}/postgres"
