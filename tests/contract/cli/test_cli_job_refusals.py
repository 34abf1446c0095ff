"""`job submit` refuses what a runner would ignore, or would not wait for."""
# ruff: noqa: F811 (the fixtures are imported)

import pytest

from raftkv.errors import NotAcquired
from tests.contract.cli.workers import with_workers  # noqa: F401

COMMANDS = {"raftkv.runs": "commands"}
SCRIPT = "#!/bin/bash\n#SBATCH -J fit --gres=gpu:1\npython train.py\n"


@pytest.fixture
def refusal(cli, recording_cluster, tmp_path, monkeypatch):
    """Returns why `submit` has refused its jobs, or "" if it has submitted them."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "fit.sbatch").write_text(SCRIPT)

    def submit(*words, text=""):
        code, _, said = cli("job", "submit", *words, stdin=text.encode())
        assert bool(code) != bool(recording_cluster.kv.jobs("jobs").list())
        return said if code else ""

    return submit


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        *((line, "--env") for line in ("export A=1", "cd x; set -e  # here", "A=$(date +%F)", "module load cuda")),
        *((line, "--env") for line in ("source env.sh", ". v/bin/activate", "cd x && conda activate y")),
        *((line, "--env") for line in ("cd x || exit 1", "mkdir -p x && cd x", 'eval "$(conda hook)"', "A=(1 2)")),
        ("prepare &&", "join the two"),
        *((line, "echo") for line in ("done", "do train $lr")),
        ("#SBATCH --time=8:00:00", "--sbatch"),
        ("train > log 2>&1 &", "leave the & out"),
    ],
)
def test_a_sweep_is_no_script(refusal, line, advice):
    assert advice in refusal("--sweep", "lr", text=f"#!/bin/bash\n{line}\npython train.py\n")


@pytest.mark.parametrize(
    "text",
    [
        "export A=1; train\ncd x && train\nA=1 train\n. ./env.sh && train\nsource run.sh 0.1\nsettle x\ntrain & wait",
        "for seed in 1 2; do train $seed; done\nmodule list\ncd 'x\ntrain '&'\ntrain \\&",
        "lr=0.1 batch=32\nlr=0.2 batch=32",
        "source a.sh\nsource b.sh",
        "mkdir a\ncd a && echo 1 > b\necho 2",
    ],
)
def test_lines_that_do_work_are_a_sweep(refusal, text):
    assert not refusal("--sweep", "lr", text=text)


def test_plain_lines_are_commands_only_with_a_directory_or_variables(refusal):
    assert "--directory" in refusal("--lines", "--here", text="cd x\ntrain")
    assert not refusal("--lines", text="cd x\ntrain")


@pytest.mark.parametrize(
    ("payload", "advice"),
    [
        ("sbatch fit.sbatch", "--wait"),
        ("#!/bin/bash\ncd x  # first\n/usr/bin/sbatch a; sbatch b", "--wait"),
        ('["sbatch", "fit.sbatch"]', "--wait"),
        ("./fit.sbatch 0.1", "add --sbatch gres=gpu:1"),
        ("module load cuda && bash fit.sbatch", "- < fit.sbatch"),
        ("#!/bin/bash\nset -e\n#SBATCH --mem=8G\ntrain", "move it up"),
        ("sbatch --wait fit.sbatch", ""),
        ("train && sbatch fit.sbatch", ""),
        ("#!/bin/bash\ncat > next <<END\n#SBATCH --mem=8G\nEND\ntrain", ""),
        (SCRIPT, ""),
    ],
)
def test_a_queue_that_slurm_may_serve(refusal, payload, advice):
    said = refusal("--here", "-", text=payload)
    assert advice in said and bool(said) == bool(advice)


def test_a_worker_may_call_sbatch_but_ignores_no_option_of_it(refusal, cli, with_workers):
    with_workers(COMMANDS | {"gpu": 1})
    assert "only Slurm would obey `#SBATCH --gres=gpu:1`" in refusal("-", text=SCRIPT)
    assert "--resources gpu=" in refusal("bash fit.sbatch")
    assert not refusal("--resources", "gpu=1", "--run-limit", "1h", "-", text=SCRIPT.replace("-J", "-N 1 -t 60 -J"))
    assert not refusal("sbatch fit.sbatch") and not refusal("--resources", "gpu=0", "./fit.sbatch")


def test_a_job_with_sbatch_waits_for_slurm(cli, recording_cluster, with_workers):
    with_workers(COMMANDS)
    assert "dispatch slurm" in cli("job", "submit", "--id", "a", "--sbatch", "nodes=2", "true").stderr
    with recording_cluster.kv.jobs("jobs", resources=COMMANDS) as jobs:
        with pytest.raises(NotAcquired):
            jobs.claim(0)
        assert "dispatch slurm" in jobs.explain("a")
        assert jobs.claim(0, job_id="a").complete().state == "succeeded"
