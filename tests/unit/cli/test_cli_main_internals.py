"""More on the subject of test_cli_main.py of tests/contract: the tests that need internals."""

import signal
import time

import pytest

from raftkv import errors
from raftkv_cli.call import Call
from raftkv_cli.connection.settings import Settings
from raftkv_cli.main import print_refusal, signals_as_exceptions
from raftkv_cli.verbs import VERBS


def test_only_a_wait_that_is_over_has_the_exit_code_of_the_user():
    call = Call({}, {"--conflict-exit-code": 75}, "value", Settings())
    error = errors.NotAcquired()
    assert print_refusal("lock", error, True, call) == 75
    assert print_refusal("lock", error, True, Call({}, {}, "value", Settings())) == 4
    assert print_refusal("lock", errors.Unreachable(), True, call) == 4


@pytest.mark.parametrize("words", [["--help"], ["-h"], ["help"]])
def test_help(cli, words):
    code, stdout, stderr = cli(*words)
    assert (code, stderr) == (0, "")
    assert all(f"  {verb} " in stdout.decode() for verb in VERBS)


@pytest.mark.parametrize("verb", sorted(VERBS))
def test_help_of_a_verb(cli, verb):
    texts = {cli(*words).stdout for words in ([verb, "--help"], ["--help", verb], ["help", verb], [verb, "-h"])}
    assert len(texts) == 1
    (text,) = texts
    assert text.startswith(f"usage: raftkv {verb}".encode())


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_that_arrives_in_a_destructor_is_not_lost(number):
    class Ending:
        def __del__(self) -> None:
            signal.raise_signal(number)

    def work() -> None:
        Ending()
        time.sleep(30)

    with pytest.raises(KeyboardInterrupt), signals_as_exceptions():
        work()
