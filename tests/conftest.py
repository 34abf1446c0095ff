"""What every kind of test shares: where the project is, what tests draw, and a command line that the caller's own
settings do not change.

`make test-all` draws the same every time. `pytest --seed=N` draws something else, and the same again with the same N:
`make soak` lives on that.
"""

import fcntl
import gc
import importlib.util
import os
import random
import signal
import socket
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Callable, Iterator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.replay import PROJECT, replay
from tests.support.systems import IS_LINUX, skip_verbs_that_need_linux

pytest_plugins = [
    "tests.support.tiers",
    "tests.support.costs",
    "tests.support.hangs",
    "tests.support.resume",
    # Fixtures.
    "tests.support.command_line",
    "tests.support.fake_cluster",
    "tests.support.member_loop",
    "tests.support.memory_cluster",
    "tests.support.real_cluster",
]

# A failed assertion in a support module of these folders shows its values, as one in a test does.
pytest.register_assert_rewrite(
    "tests.contract",
    "tests.etcd_clients",
    "tests.integration",
    "tests.properties",
    "tests.pytorch",
    "tests.support.job_story",
    "tests.support.processes",
    "tests.unit",
    "tests.upgrade.leadership",
)

# Hundreds of processes import raftkv. Without cached bytecode, each of them would compile it again, for seconds.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

CLIENT_VARIABLES = "ENDPOINTS CLUSTER_NAME DEBUG USER PASSWORD CACERT CERT KEY INSECURE_SKIP_TLS_VERIFY QUEUE JOB_ID"

# How long an example takes says nothing here: a busy machine may stop any process for most of a second.
settings.register_profile("seeded", deadline=None, suppress_health_check=[HealthCheck.too_slow], database=None)
settings.register_profile("fixed", settings.get_profile("seeded"), derandomize=True)
# hypothesis also tries the constants in the source of all modules that are loaded: examples would depend on which tests
# ran before.
if hasattr(providers, "_get_local_constants"):
    providers._get_local_constants = lambda: providers._local_constants


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--seed", type=int, default=0, metavar="N", help="all that tests draw follows from this number (default 0)"
    )


@pytest.hookimpl(tryfirst=True)  # hypothesis reads its own options in the same hook
def pytest_configure(config: pytest.Config) -> None:
    seed = config.getoption("seed")
    settings.load_profile("seeded" if seed else "fixed")
    if seed:
        config.option.hypothesis_seed = seed
    # Before any test module is imported, and for every process that a test starts.
    for name in CLIENT_VARIABLES.split():
        os.environ.pop(f"RAFTKV_{name}", None)
    if not IS_LINUX:
        skip_verbs_that_need_linux()
    # A shell that runs the tests in the background has them ignore Ctrl-C, nohup SIGHUP. What is ignored is inherited.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection():
    """Collecting makes thousands of objects that all stay.

    The garbage collector would look through them again and again, for a third of the time.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """The workers of xdist import a test file in turn, so that only the first one compiles it."""
    if not (isinstance(collector, pytest.Module) and hasattr(collector.config, "workerinput")):
        return (yield)
    with collector.path.open("rb") as source:
        with suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if importlib.util.find_spec("raftkv__mypyc"):
        skip = pytest.mark.skip(
            "compiled code calls its own functions directly, where no test can replace or count them"
        )
        for item in items:
            if item.get_closest_marker("plain_build"):
                item.add_marker(skip)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    random.seed(f"{item.config.getoption('seed')} {item.nodeid}")  # fixtures draw, too
    # A process ignores the signals for ten seconds after a `stoppable` block has got one, also in an earlier test.
    if stop_signals := sys.modules.get("raftkv.client.process.stop_signals"):
        stop_signals._ignored_until = 0.0


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if seed := config.getoption("seed"):
        for report in (*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")):
            terminalreporter.write_line(replay("-m", "pytest", f"--seed={seed}", report.nodeid))


@pytest.hookimpl(wrapper=True)
def pytest_report_to_serializable(report):
    """A report with text that UTF-8 cannot hold would end the worker of xdist, and nobody would see what failed.

    Most reports only say that a phase has passed. Without keywords, which xdist does not use, they take half as long to
    send.
    """
    data = yield
    if isinstance(report, pytest.TestReport) and report.passed and not report.sections:
        return {**data, "keywords": {}}
    return encodable(data)


def encodable(data):
    """The same data. Lone surrogates in its texts become escapes."""
    match data:
        case str():
            return data.encode(errors="backslashreplace").decode()
        case dict():
            return {encodable(name): encodable(value) for name, value in data.items()}
        case list() | tuple():
            return type(data)(encodable(value) for value in data)
        case _:
            return data


def pytest_unconfigure(config: pytest.Config) -> None:
    """After an error in pytest or a plugin, pytest leaves out its summary."""
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    session = getattr(reporter, "_session", None)
    if session is None or session.exitstatus != pytest.ExitCode.INTERNAL_ERROR:
        return
    for report in (*reporter.getreports("failed"), *reporter.getreports("error")):
        message = getattr(getattr(report.longrepr, "reprcrash", None), "message", "").partition("\n")[0]
        reporter.write_line(f"FAILED {report.nodeid} - {message}"[:300])


@pytest.fixture
def draw(request: pytest.FixtureRequest) -> random.Random:
    """The test's own generator: how often a cluster that is starting draws from that of the module depends on time."""
    return random.Random(f"{request.config.getoption('seed')} {request.node.nodeid}")


@pytest.fixture
def new_closed_address() -> Iterator[Callable[[], str]]:
    """Makes HOST:PORT that refuses connections. The test holds the port, so no other program can listen there."""
    with ExitStack() as stack:

        def make() -> str:
            held = stack.enter_context(socket.socket())
            held.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{held.getsockname()[1]}"
            if not IS_LINUX:
                held.close()  # macOS does not refuse a connection to a bound port, but lets it time out
            return address

        yield make


@pytest.fixture
def closed_address(new_closed_address: Callable[[], str]) -> str:
    """One of them."""
    return new_closed_address()


@pytest.fixture(scope="session")
def project() -> Path:
    """The directory of the checkout."""
    return PROJECT
