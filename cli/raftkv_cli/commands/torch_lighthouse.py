"""`raftkv torch-lighthouse`: serves torchft's replicas on this host, while a command runs or until it is stopped."""

import sys

from raftkv.common.queued_output import queue_output
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.connection.connect import client_arguments
from raftkv_cli.holds.holding import grace_option, leftovers_option, rules_of
from raftkv_cli.spec import Option, UsageError, Verb, integer_at_least
from raftkv_cli.supervision.held_command import run_while_held

REQUIRED = {
    "--job": "the hosts of a job find each other by it",
    "--min-replicas": "a quorum needs at least as many replicas",
}


def run(call: Call) -> int:
    for name, reason in REQUIRED.items():
        if not call.options.get(name):
            raise UsageError(f"{name} is required: {reason}")
    # The lighthouse does not need torch. Block the import, which raftkv.torch would attempt in order to register its
    # init method, and which takes seconds.
    sys.modules.setdefault("torch", None)  # type: ignore[arg-type]
    from raftkv.torch.lighthouse import Lighthouse

    given = [option.name for option in NUMBERS if option.name in call.options]
    numbers = {name[2:].replace("-", "_"): call.options[name] for name in given}
    arguments = client_arguments(call.settings)
    queue_output(stdout=True)
    with Lighthouse(arguments.pop("endpoints"), call.text("--job"), **numbers, **arguments) as lighthouse:
        code = exit_codes.OK
        if call.rest:
            environment = {"TORCHFT_LIGHTHOUSE": lighthouse.address()}
            code, stopped_by = run_while_held(call.rest, environment, lighthouse.lost, rules_of(call))
            # A command that exits with 0 after a signal was interrupted, and other hosts may continue its job.
            lighthouse.shutdown(succeeded=code == exit_codes.OK and not stopped_by)
        else:
            print(f"ready: TORCHFT_LIGHTHOUSE={lighthouse.address()}", flush=True)
            try:
                lighthouse.lost.wait()
            except KeyboardInterrupt:
                pass
        if lighthouse.error is not None:
            raise lighthouse.error
    return code


NUMBERS = (
    Option(
        "--min-replicas",
        "replicas that a quorum needs; required",
        "NUMBER",
        convert=integer_at_least(1),
        is_required=True,
    ),
    Option(
        "--join-timeout-ms",
        "time for which a quorum waits for replicas that have not joined it (default 60000)",
        "MS",
        convert=integer_at_least(1),
    ),
    Option(
        "--quorum-tick-ms",
        "longest time between two checks whether a quorum can be formed (default 100)",
        "MS",
        convert=integer_at_least(1),
    ),
    Option(
        "--heartbeat-timeout-ms",
        "time after which a silent replica or host counts as lost (default 5000)",
        "MS",
        convert=integer_at_least(1),
    ),
    Option("--port", "port on 127.0.0.1 (default: a free one)", "PORT", convert=integer_at_least(0, 65_535)),
)

VERB = Verb(
    run=run,
    options=(
        Option("--job", "id of the job; required, and the same on all its hosts", "ID", is_required=True),
        *NUMBERS,
        grace_option("the job has finished, expired or been closed"),
        leftovers_option("keep"),
    ),
    description=(
        "Takes the place of torchft's lighthouse. Start one on each host. It serves the replicas of this host on the "
        "loopback interface, and meets the others in the cluster. COMMAND gets its address in TORCHFT_LIGHTHOUSE, "
        "and its exit code is returned. Without COMMAND it prints the address, and serves until Ctrl-C or SIGTERM. "
        "The options are torchft's. Hosts whose options differ from those of the job are refused. "
        "If the job is closed, or is finished while this host is cut off, COMMAND is stopped and the exit code is 1."
    ),
    examples=(
        (
            "raftkv torch-lighthouse --job run-7 --min-replicas 2 -- torchrun train.py",
            "a replica of the job, on each of its hosts",
        ),
        ("raftkv rendezvous show run-7", "who takes part, who waits, and for whom"),
    ),
    takes_command=True,
)
