"""`raftkv serve`: runs one member. The options are the daemon's settings (raftkv/server/config/config.py).

The settings are checked before the server is imported. So an invalid value is reported at once, even if the packages of
raftkv[server] are not installed.
"""

import argparse
import gc
import os
from typing import NoReturn

from raftkv.server.config.config import DaemonConfig, add_arguments, load_config
from raftkv_cli import parent_death
from raftkv_cli.call import Call
from raftkv_cli.extras import require_server
from raftkv_cli.spec import UsageError, Verb

EPILOG = """examples:
  raftkv serve --name n1 --data-dir /var/lib/raftkv --cluster-name prod \\
      --listen 0.0.0.0:2379 --advertise n1:2379 \\
      --listen-peer 0.0.0.0:2380 --advertise-peer n1:2380 \\
      --initial-cluster n1=n1:2380,n2=n2:2380,n3=n3:2380
  raftkv serve --config /etc/raftkv.toml

SIGTERM transfers leadership and exits with 0. SIGUSR2 switches to the next log
level."""


class Parser(argparse.ArgumentParser):
    """argparse that raises UsageError, so that its errors are printed like all others."""

    def error(self, message: str) -> NoReturn:
        raise UsageError(message)


def run(call: Call) -> int:
    parent_death.end_with_parent()
    parser = Parser(
        prog="raftkv serve",
        description="Run one member of a cluster.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add_arguments(parser)
    try:
        flags, unknown = parser.parse_known_args(call.rest)
    except SystemExit:  # after --help
        return 0
    if unknown:  # only the first word, without a value: it can be a password
        raise UsageError(f"unknown option or argument {unknown[0].partition('=')[0]}")
    return serve(load_config(vars(flags), os.environ))


def serve(config: DaemonConfig) -> int:
    """Runs the daemon. Raises MissingExtra if a package that it needs is not installed."""
    require_server("raftkv serve")
    gc.disable()  # garbage collection would take a sixth of the import time, and finds nothing
    from raftkv.server.main import run as run_daemon

    gc.enable()
    return run_daemon(config)


VERB = Verb(run=run, uses_cluster=False, parses_itself=True)
