"""`raftkv lock --publish`: what a merge leaves running, and the options `--keep`, `--input` and `--undo`."""

import json
import os
import signal
import sys
from contextlib import suppress

import pytest

from tests.contract.support import needs_linux, run_raftkv, state_of

pytestmark = pytest.mark.integration

ADD = 'printf "%s\\n" "$RAFTKV_INPUTS" | cat "$RAFTKV_OLD" - > "$RAFTKV_NEW"'
STARTED = "until [ -s pid ]; do sleep 0.02; done"
LEFTOVER = "echo $$ > pid; exec sleep 600"


@pytest.fixture
def merge(healthy, kv, tmp_path):
    """Runs `raftkv lock --publish` with these options, and with a script in `tmp_path` as its command."""
    for prefix in ("models/", "merged/", "raftkv.results/"):
        kv.delete_prefix(prefix)
    (tmp_path / "results").mkdir()

    def run(*options, script=""):
        command = ["--", "bash", "-c", f"exec 2>&-; exec >&-; cd {tmp_path}; {script}"] if script else []
        place = ["--publish", "models/a", "--folder", str(tmp_path / "results")]
        return run_raftkv("lock", "a", "--wait", "0", "--endpoints", healthy.endpoints, *place, *options, *command)

    yield run
    with suppress(FileNotFoundError, ProcessLookupError):
        if is_left(tmp_path):
            os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)


def is_left(folder):
    return state_of(int((folder / "pid").read_text())) not in ("", "Z")


def published(kv, folder):
    name = kv.get_text("models/a")
    return None if name is None else (folder / "results" / name).read_text().split()


@pytest.mark.parametrize(
    ("options", "end", "code"),
    [([], "kill -9 $$", 137), (["--stop-before-expiry"], "exit 3", 3), (["--leftovers", "keep"], "exit 3", 3)],
)
def test_a_failed_merge_ends_its_leftovers_unless_they_are_to_be_kept(merge, kv, tmp_path, options, end, code):
    ran = merge(*options, script=f"sh -c '{LEFTOVER}' & {STARTED}; {end}")
    assert (ran.returncode, is_left(tmp_path)) == (code, "keep" in options)
    assert not kv.lock("a").locked()


@pytest.mark.parametrize(
    ("options", "code"), [([], 0), (["--stop-before-expiry"], 0), (["--leftovers", "wait"], 3)], ids=str
)
def test_leftovers_finish_after_a_success_and_if_they_are_awaited(merge, kv, tmp_path, options, code):
    late = 'while kill -0 $$; do sleep 0.02; done; sleep 0.2; echo late | tee finished > "$RAFTKV_NEW"'
    assert merge(*options, script=f"({late}) & exit {code}").returncode == code
    assert ((tmp_path / "finished").exists(), published(kv, tmp_path)) == (True, None if code else ["late"])


MAPPER = """import ctypes, os, time
file = os.open(os.environ["RAFTKV_NEW"], os.O_RDWR)
ctypes.CDLL(None).mmap(0, 1, 3, 1, file, 0)  # shared, for reading and writing
os.close(file)
open("pid", "w").write(str(os.getpid()))
time.sleep(600)
"""
AT_SIGTERM = """echo part > "$RAFTKV_NEW"
sh -c 'trap "exec >> $RAFTKV_NEW; echo rest; {}" TERM; echo $$ > pid; while :; do sleep 0.02; done'"""


@needs_linux("/proc")
@pytest.mark.parametrize(
    ("script", "result"),
    [
        (f"sh -c 'echo part; {LEFTOVER}' > \"$RAFTKV_NEW\"", None),
        (f'mkdir "$RAFTKV_NEW"; sh -c \'{LEFTOVER}\' > "$RAFTKV_NEW/part"', None),
        (f'echo part > "$RAFTKV_NEW"; {sys.executable} -S mapper.py', None),
        (AT_SIGTERM.format("sleep 600"), None),
        (AT_SIGTERM.format("exit"), ["part", "rest"]),
        (f'echo all > "$RAFTKV_NEW"; sh -c \'{LEFTOVER}\' < "$RAFTKV_NEW"', ["all"]),
        (f'echo all > "$RAFTKV_NEW"; sh -c \'{LEFTOVER}\' > "$RAFTKV_NEW.log"', ["all"]),
    ],
    ids=["file", "folder", "mapping", "killed while saving", "saves at SIGTERM", "reader", "other file"],
)
def test_leftovers_end_publishes_nothing_if_it_stops_a_writer(merge, kv, tmp_path, script, result):
    (tmp_path / "mapper.py").write_text(MAPPER)
    ran = merge("--leftovers", "end", "--grace", "2", script=f"{script} & {STARTED}")
    assert (ran.returncode, published(kv, tmp_path), is_left(tmp_path)) == (0 if result else 1, result, False)
    assert (b"were writing it" in ran.stderr) == (result is None)


def test_inputs_are_merged_once_and_undone(merge, kv, tmp_path):
    def inputs(*numbers):
        return [f"--input=merged/shard {number}" for number in numbers]

    runs = [merge("--keep", "3", *inputs(*some), script=ADD) for some in ([1], [1, 2, 3, 3], [3], [4])]
    assert [(each.returncode, each.stdout) for each in runs] == [(0, b"")] * 4
    assert b"skipped 1 of 3 inputs" in runs[1].stderr
    assert b"COMMAND was skipped" in runs[2].stderr
    assert published(kv, tmp_path)[1::2] == list("1234")
    undone = merge("--undo", "merged/shard 3")
    assert (undone.returncode, undone.stdout) == (0, b"merged/shard 2\nmerged/shard 3\nmerged/shard 4\n")
    again = merge("--keep", "3", "--undo", "merged/shard 3", "-o", "json")
    assert json.loads(again.stdout) == {"inputs": undone.stdout.decode().splitlines()}
    assert b"--keep has no effect" in again.stderr
    assert published(kv, tmp_path)[1::2] == ["1"]
    assert merge("--undo", "merged/typo").returncode == 1


def test_a_repeated_once_is_refused(merge, kv):
    ran = merge("--once", "merged/1", "--once", "merged/2", script=ADD)
    assert (ran.returncode, kv.count("merged/"), kv.count("models/")) == (2, 0, 0)
    assert b"--input" in ran.stderr


def test_a_failure_in_a_long_list_says_what_was_published(merge, kv, tmp_path):
    inputs = [f"merged/{number}" for number in range(150)]
    options = [f"--input={each}" for each in inputs]
    ran = merge(*options, script=f'[ "$RAFTKV_OLD" = /dev/null ] && {ADD}')
    assert (ran.returncode, published(kv, tmp_path)) == (1, inputs[:100])
    assert b"only 100 inputs were published" in ran.stderr
    assert (merge(*options, script=ADD).returncode, published(kv, tmp_path)) == (0, inputs)


@pytest.mark.parametrize(
    ("options", "script", "message"),
    [
        (["--keep", "0"], ADD, b"--keep"),
        (["--undo", "merged/1"], ADD, b"without a command"),
        (["--input", "merged/1", "--once", "merged/2"], ADD, b"exclude each other"),
        (["--input", "merged/1\nmerged/2"], ADD, b"an --input of its own"),
        (["--input", "merged/1\r"], ADD, b"a file with Windows line endings"),
        (["--input", ""], ADD, b"a key of its own"),
    ],
)
def test_mistakes_are_usage_errors(merge, options, script, message):
    ran = merge(*options, script=script)
    assert (ran.returncode, message in ran.stderr) == (2, True), ran.stderr
