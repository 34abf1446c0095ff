"""How `job dispatch slurm` reads and removes batch jobs, with Slurm's commands replaced by a list in memory.

The dispatcher frees the claim of a launch that has ended or is not listed, and removes launches that have not started.
So a wrong state here runs a job twice, or cancels a running one. tests/slurm has the tests with a real Slurm.
"""

import json
import shlex
from typing import Callable, Mapping, Sequence

import pytest

from raftkv.jobs.model.job import Job
from raftkv_cli.connection.command_endpoints import CommandEndpoints
from raftkv_cli.jobs.dispatch import slurm, squeue
from raftkv_cli.jobs.dispatch.executor import Avoided, ExecutorError, Site, digest
from raftkv_cli.jobs.dispatch.slurm import Slurm
from raftkv_cli.jobs.scripts.directives import given_line
from raftkv_cli.jobs.scripts.unusable import Unusable
from tests.support.moves import endpoints_of, move

SCOPE = "0123abcd"
TEMPLATE = "#!/bin/bash\n#SBATCH --time=4:00:00\n"
COMMENT = f"raftkv:{SCOPE}:{digest(TEMPLATE)}_{digest('n1:1')[:4]}:7:fit"
HOLDERS = {"fit": f"n0:{SCOPE}/12/0"}
"""The first run of the batch job 12 has claimed the job."""

# The states are written out, so that a change of the sets in squeue.py is noticed.
ENDED = (
    "BOOT_FAIL",
    "CANCELLED",
    "COMPLETED",
    "DEADLINE",
    "FAILED",
    "NODE_FAIL",
    "OUT_OF_MEMORY",
    "PREEMPTED",
    "TIMEOUT",
)
WAITING = ("EXPEDITING", "PENDING", "REQUEUED", "REQUEUE_FED", "REQUEUE_HOLD", "RESV_DEL_HOLD", "SPECIAL_EXIT")
WITH_PROCESSES = ("COMPLETING", "CONFIGURING", "RESIZING", "RUNNING", "SIGNALING", "STAGE_OUT", "STOPPED", "SUSPENDED")
UNKNOWN = "STATE_OF_A_LATER_SLURM"


class FakeSlurm:
    """`squeue` prints `rows`, and `sbatch` adds a row. It records all commands, and what the last one was given."""

    def __init__(self) -> None:
        self.rows: list[dict[str, str]] = []
        """The columns of each batch job, by the names that squeue has for them."""
        self.trailer = ""
        """What squeue prints after the rows."""
        self.is_down = False
        self.commands: list[tuple[str, ...]] = []
        self.environment: Mapping[str, str] = {}
        self.last_input = ""
        self.refuses: Callable[[Sequence[str]], object] = lambda words: False
        self.plugin: Callable[[str], str] = lambda comment: comment

    def add(self, state: str, *, run: int = 0, comment: str = COMMENT) -> None:
        """List the batch job 12. `run` counts how often Slurm has requeued it."""
        host = "n/a" if state in WAITING else "n0"
        self.rows.append({"JobID": "12", "RestartCnt": str(run), "State": state, "BatchHost": host, "Comment": comment})

    def output_of(self, *words: str, given: str = "", environment: Mapping[str, str] | None = None, **_: object) -> str:
        self.commands.append(words)
        self.environment = environment or {}
        self.last_input = given
        if self.is_down:
            raise ExecutorError("Unable to contact slurm controller")
        if self.refuses(words):
            raise ExecutorError("the site does not like that")
        if words[0] == "scontrol":
            return "ClusterName = hpc\nKillWait    = 600 sec\nNodeName=n0 Gres=gpu:A100:4(S:0),gpu:t4:1\nNodeName=n1\n"
        if words[0] == "sbatch" and "--test-only" not in words:
            self.add("PENDING", comment=self.plugin(value_of("--comment", words)))
            return "a banner\n12;hpc\n"
        if words[0] == "squeue":
            columns = [column.split(":") for column in value_of("--Format", words).split(",")]
            lines = ("".join(row.get(name, "") + suffix for name, suffix in columns) + "\n" for row in self.rows)
            return "".join(lines) + self.trailer
        return ""


def value_of(option: str, words: Sequence[str]) -> str:
    (value,) = (word.removeprefix(f"{option}=") for word in words if word.startswith(f"{option}="))
    return value


@pytest.fixture
def fake_slurm(monkeypatch: pytest.MonkeyPatch) -> FakeSlurm:
    fake = FakeSlurm()
    monkeypatch.setattr(slurm, "output_of", fake.output_of)
    monkeypatch.setattr(squeue, "output_of", fake.output_of)
    return fake


def executor(template: str = TEMPLATE, endpoints: CommandEndpoints | None = None) -> Slurm:
    return Slurm(template, "train", 60, {}, endpoints or endpoints_of("n1:1"), print)


def listed(holders: Mapping[str, str], template: str = TEMPLATE) -> list[tuple[str, str, str]]:
    """The id without its scope, the state, and the handle for a removal, of each launch."""
    launches = executor(template).launches(SCOPE, holders)
    return [(launch.id.removeprefix(f"{SCOPE}/"), launch.state, launch.handle) for launch in launches]


@pytest.mark.parametrize("holders", [{}, HOLDERS], ids=["unclaimed", "claimed"])
@pytest.mark.parametrize("state", [*WITH_PROCESSES, UNKNOWN, *ENDED])
def test_a_batch_job_counts_as_running_until_slurm_says_that_it_has_ended(
    fake_slurm: FakeSlurm, state: str, holders: Mapping[str, str]
) -> None:
    fake_slurm.add(state)
    assert listed(holders) == [("12/0", "ended" if state in ENDED else "running", "")]


@pytest.mark.parametrize("state", WAITING)
def test_a_waiting_batch_job_can_be_removed(fake_slurm: FakeSlurm, state: str) -> None:
    fake_slurm.add(state)
    assert listed({}) == [("12/0", "pending", "12")]


def test_a_batch_job_is_cancelled_only_if_it_is_still_pending(fake_slurm: FakeSlurm) -> None:
    """It may have started and claimed its job since it was listed."""
    executor().remove("12")
    assert fake_slurm.commands == [("scancel", "--state=PENDING", "12")]


@pytest.mark.parametrize(
    ("state", "run", "launches"),
    [
        # Slurm counts the restart while the processes of the first run are still being stopped.
        ("COMPLETING", 1, [("12/0", "running", ""), ("12/1", "running", "")]),
        ("PENDING", 1, [("12/0", "ended", ""), ("12/1", "pending", "12")]),
        ("RUNNING", 1, [("12/0", "ended", ""), ("12/1", "running", "")]),
        ("RUNNING", 10, [("12/0", "ended", ""), ("12/10", "running", "")]),
        ("REQUEUED", 0, [("12/0", "ended", "")]),
    ],
)
def test_the_run_that_holds_a_claim_has_ended_once_its_requeue_is_complete(
    fake_slurm: FakeSlurm, state: str, run: int, launches: list[tuple[str, str, str]]
) -> None:
    fake_slurm.add(state, run=run)
    assert listed(HOLDERS) == launches


def test_a_requeued_run_names_its_own_output_and_not_that_of_the_next(fake_slurm: FakeSlurm) -> None:
    fake_slurm.add("RUNNING", run=1)
    fake_slurm.rows[0]["StdOut"] = "/logs/%j-%r"
    killed, _ = executor(TEMPLATE).launches(SCOPE, HOLDERS)
    assert killed.log == "/logs/12-0" and killed.text.endswith(killed.log)


def test_a_batch_job_with_a_claim_is_listed_although_its_comment_was_changed(fake_slurm: FakeSlurm) -> None:
    fake_slurm.add("RUNNING", comment="notes of an administrator")
    assert listed(HOLDERS) == [("12/0", "running", "")]


@pytest.mark.parametrize("comment", ["", COMMENT.replace(SCOPE, "ffffffff"), f"a copy of {COMMENT}"])
def test_other_batch_jobs_of_the_user_are_not_listed(fake_slurm: FakeSlurm, comment: str) -> None:
    """The dispatcher would cancel them. The claim here is that of a batch job 12 on another Slurm cluster."""
    fake_slurm.add("PENDING", comment=comment)
    assert listed({"fit": "n0:ffffffff/12/0"}) == []


@pytest.mark.parametrize(("state", "launch_state"), [("PENDING", "stuck"), ("RUNNING", "running")])
def test_a_new_template_replaces_only_pending_batch_jobs(fake_slurm: FakeSlurm, state: str, launch_state: str) -> None:
    fake_slurm.add(state)
    assert [state for _, state, _ in listed({}, f"{TEMPLATE}module load cuda\n")] == [launch_state]


@pytest.mark.parametrize(
    ("given", "members", "state"),
    [
        ("n1:1,n2:1", "n2:1,n4:1", "pending"),
        ("n1:1,n2:1", "n4:1,n5:1", "stuck"),
        ("balancer:1", "n4:1,n5:1", "pending"),
    ],
)
def test_a_pending_batch_job_is_replaced_only_if_all_its_members_are_gone(
    fake_slurm: FakeSlurm, given: str, members: str, state: str
) -> None:
    endpoints = endpoints_of(given, members="n1:1,n2:1")
    executor(endpoints=endpoints).start(Job("fit", "true", order=7), SCOPE, Avoided())
    move(endpoints.view, members)
    assert [launch.state for launch in executor(endpoints=endpoints).launches(SCOPE, {})] == [state]
    executor(endpoints=endpoints).start(Job("tune", "true", order=8), SCOPE, Avoided())
    assert executor(endpoints=endpoints).launches(SCOPE, {})[1].state == "pending"


@pytest.mark.parametrize("job_id", ["fit", "two words", "a:1:b", "100%25"])
def test_a_submitted_batch_job_is_recognized_as_the_launch_of_its_job(fake_slurm: FakeSlurm, job_id: str) -> None:
    """Otherwise each pass would submit another one."""
    executor().start(Job(job_id, "#!/bin/sh\n#SBATCH --comment=notes\ntrue", order=7), SCOPE, Avoided())
    (launch,) = executor().launches(SCOPE, {})
    assert (launch.job_id, launch.order, launch.state) == (job_id, 7, "pending")


def test_a_batch_job_gets_the_scope_and_the_grace_period_of_its_dispatcher(fake_slurm: FakeSlurm) -> None:
    """The scope marks the claims of this dispatcher. A missing launch keeps its claim for the grace period."""
    connected = executor()
    connected.connect()
    connected.start(Job("fit", "true", order=7), SCOPE, Avoided())
    claim = shlex.split(fake_slurm.last_input.splitlines()[-1])
    assignment = json.loads(value_of("--launch", claim))
    assert (value_of("--id", claim), assignment["scope"], assignment["order"]) == ("fit", SCOPE, 7)
    assert connected.grace_s == assignment["grace_s"] == 600


def test_no_batch_job_is_hidden_from_the_list(fake_slurm: FakeSlurm, monkeypatch: pytest.MonkeyPatch) -> None:
    """By default, squeue omits hidden partitions and suspended batch jobs, and obeys the filters of the environment."""
    filters = {"SQUEUE_PARTITION", "SCANCEL_PARTITION"}
    for name in (*filters, "SLURM_CONF"):
        monkeypatch.setenv(name, "debug")
    listed({})
    assert {"squeue", "--me", "--all", "--states=all"} <= set(fake_slurm.commands[0])
    assert fake_slurm.environment.keys() & {*filters, "SLURM_CONF"} == {"SLURM_CONF"}


def test_a_failure_of_squeue_is_not_taken_for_an_empty_list(fake_slurm: FakeSlurm) -> None:
    fake_slurm.is_down = True
    with pytest.raises(ExecutorError, match="controller"):
        listed(HOLDERS)


@pytest.mark.parametrize("row", ["13\x1f0\x1fRUNNING\x1f\n", "13\x1fRUNNING\x1f" + "x\x1f" * 10 + "\n"])
def test_a_row_with_other_columns_is_not_skipped(fake_slurm: FakeSlurm, row: str) -> None:
    fake_slurm.add("RUNNING")
    fake_slurm.trailer = row
    with pytest.raises(ExecutorError, match="unknown format"):
        listed(HOLDERS)


def options_of_last(fake_slurm: FakeSlurm, name: str) -> str:
    """The value of an option in the last real call of sbatch, or ""."""
    words = next(each for each in reversed(fake_slurm.commands) if each[0] == "sbatch" and "--test-only" not in each)
    return "".join(word.removeprefix(f"{name}=") for word in words if word.startswith(f"{name}="))


def adjusted(fake_slurm: FakeSlurm, connected: Slurm, job: Job, avoided: Avoided, reason: str = "Resources") -> str:
    """What is asked of Slurm for a batch job that is pending for this reason."""
    fake_slurm.rows[:] = [fake_slurm.rows[-1] | {"Reason": reason}]
    (launch,) = connected.launches(SCOPE, {})
    return " ".join(fake_slurm.commands[-1]) if connected.adjust(launch, job, avoided) else ""


@pytest.mark.parametrize("comment", ["site", "{},site", "site {}", "{}-site"])
def test_a_launch_is_known_although_a_plugin_changes_its_comment(fake_slurm: FakeSlurm, comment: str) -> None:
    fake_slurm.plugin = comment.format
    (connected := executor()).start(Job("fit", "true", order=7), SCOPE, Avoided())
    for _ in range(2):
        assert [launch.job_id for launch in connected.launches(SCOPE, {})] == ["fit"]


def test_a_gpu_model_has_the_spelling_of_slurm(fake_slurm: FakeSlurm) -> None:
    (connected := executor()).connect()
    assert connected.site == Site(["n0", "n1"], ["A100", "t4"], "hpc")
    connected.start(Job("fit", "#SBATCH -M hpc", resources={"gpu": 2, "gpu_model": "a100"}), SCOPE, Avoided())
    assert "#SBATCH --gpus=A100:2" in fake_slurm.last_input and "-M" not in fake_slurm.last_input


def test_a_site_that_hides_its_nodes_is_served(fake_slurm: FakeSlurm) -> None:
    fake_slurm.refuses = lambda words: "nodes" in words
    assert executor().connect().startswith("hpc ")


def test_an_option_of_submit_overrides_the_variables_of_sbatch(fake_slurm: FakeSlurm) -> None:
    """Like an option of sbatch, whereas a line of a script does not."""
    executor().start(Job("fit", f"#SBATCH --qos=low\n{given_line('partition=gpu')}\ntrue"), SCOPE, Avoided())
    assert [options_of_last(fake_slurm, name) for name in ("--partition", "--qos")] == ["gpu", ""]


@pytest.mark.parametrize(
    ("payload", "hours", "minutes_max", "time"),
    [
        ("true", 0, 999, ""),
        ("true", 1, 999, ""),
        ("true", 8, 999, "485"),
        ("#SBATCH --signal=B:USR1@600", 8, 999, "495"),
        ("#SBATCH --time=5", 8, 999, ""),
        ("true", 8, 480, "480"),
        ("true", 8, 479, ""),
    ],
)
def test_a_run_limit_gets_the_time_that_slurm_allows(
    fake_slurm: FakeSlurm, payload: str, hours: int, minutes_max: int, time: str
) -> None:
    fake_slurm.refuses = lambda words: any(word.startswith("--time=") and int(word[7:]) > minutes_max for word in words)
    executor().start(Job("fit", payload, run_limit=hours * 3600), SCOPE, Avoided())
    assert options_of_last(fake_slurm, "--time") == time
    assert ("does not allow the 480 minutes" in fake_slurm.last_input) == (minutes_max < 480)


@pytest.mark.parametrize("refuses", [lambda words: True, lambda words: "--test-only" not in words])
def test_a_refusal_with_another_cause_costs_no_wish(fake_slurm: FakeSlurm, refuses: Callable[..., bool]) -> None:
    fake_slurm.refuses = refuses
    with pytest.raises(ExecutorError):
        executor().start(Job("fit", "true", run_limit=8 * 3600), SCOPE, Avoided([], ["n0"]))
    assert sum("--test-only" not in words for words in fake_slurm.commands) == 1


@pytest.mark.parametrize(
    ("payload", "time"), [("true", "720"), ("#SBATCH -p all,long", "1205"), ("#SBATCH -p short", "")]
)
def test_a_run_limit_that_is_too_long_gets_all_the_time_of_its_partition(
    fake_slurm: FakeSlurm, monkeypatch: pytest.MonkeyPatch, payload: str, time: str
) -> None:
    monkeypatch.setattr(squeue, "time_limits", lambda: {"": "12:00:00", "long": "UNLIMITED", "short": "10"})
    (connected := executor()).survey()
    connected.start(Job("fit", payload, run_limit=20 * 3600), SCOPE, Avoided())
    assert options_of_last(fake_slurm, "--time") == time
    assert ("does not allow the 1200 minutes" in fake_slurm.last_input) == (time != "1205")


@pytest.mark.parametrize("line", ["trap 'cp a b' EXIT", "  trap  save USR1", 'if x; then trap "rm -r $S" EXIT; fi'])
def test_a_trap_in_the_template_is_refused(line):
    with pytest.raises(Unusable, match="trap would never run"):
        executor(f"{TEMPLATE}{line}\n")


@pytest.mark.parametrize("line", ["trap '' HUP", "trap - EXIT", "# trap x EXIT", "echo no trap here", "./bootstrap x"])
def test_a_template_may_ignore_a_signal(line):
    assert executor(f"{TEMPLATE}{line}\n").version


def test_a_time_for_which_a_batch_job_would_wait_for_ever_is_shortened(fake_slurm: FakeSlurm) -> None:
    connected, job, seen = executor(), Job("fit", "true", order=7, run_limit=8 * 3600), []
    for _ in range(3):
        connected.start(job, SCOPE, Avoided())
        time = options_of_last(fake_slurm, "--time")
        seen.append((time, adjusted(fake_slurm, connected, job, Avoided(), "PartitionTimeLimit")[:7]))
    assert seen == [("485", "scancel"), ("480", "scancel"), ("", "")]


def test_a_pending_batch_job_follows_the_drains_and_keeps_its_place(fake_slurm: FakeSlurm) -> None:
    connected, job = executor(), Job("fit", "#SBATCH -x own", order=7)
    connected.start(job, SCOPE, Avoided(["n0"]))
    assert options_of_last(fake_slurm, "--exclude") == "own,n0"
    requests = [adjusted(fake_slurm, connected, job, Avoided(nodes)) for nodes in (["n0"], ["n1"], ["n1"], [])]
    assert requests == [
        "",
        "scontrol update JobId=12 ExcNodeList=own,n1",
        "",
        "scontrol update JobId=12 ExcNodeList=own",
    ]


def test_a_job_with_one_possible_node_goes_back_to_it(fake_slurm: FakeSlurm) -> None:
    connected, job, avoided = executor(), Job("fit", "true", order=7), Avoided(["n2"], ["n0"])
    connected.start(job, SCOPE, avoided)
    assert options_of_last(fake_slurm, "--exclude") == "n2,n0"
    assert adjusted(fake_slurm, connected, job, avoided, "BadConstraints").endswith("ExcNodeList=n2")
    assert not adjusted(fake_slurm, connected, job, avoided)

    fake_slurm.refuses = lambda words: "--exclude=n2,n0" in words
    connected.start(job, SCOPE, avoided)
    assert (options_of_last(fake_slurm, "--exclude"), adjusted(fake_slurm, connected, job, avoided)) == ("n2", "")


def test_a_job_that_only_calls_sbatch_is_not_launched():
    with pytest.raises(Unusable, match="only submit another batch job"):
        executor().demand(Job("a", "sbatch train.sbatch"))
    assert executor().demand(Job("a", "sbatch --wait train.sbatch")).kind is not None
