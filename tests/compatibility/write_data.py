"""Writes the data of one release for the tests: data directories, backups, and what that release answers about them.

    .venv/bin/python tests/compatibility/write_data.py tests/compatibility/format-3-v0.10

This takes three minutes and writes cluster, repaired, imported, dev and backup, each as .tar.xz with the data and as
.json with the answers. The member `restored` has the answers of its backup. A folder is named after the newest store
format in it. format-1 was written by commit 25f5eab, which repaired no logs, format-1-v0.3 by commit 4482de43,
format-3-v0.4 by commit 0017c931d, and each later folder by the release in its name. certificates.json has the folder of
`raftkv cert`, without its private keys. Locks and jobs store the host name, so set a neutral one, as with `unshare -u`.

To add the data of a later release, put what it newly stores into a file like contents_0_4.py, and add to QUESTIONS in
questions.py. Check that release out elsewhere, run `make setup` there, and run this file with the interpreter of that
checkout and a new folder. Except for torchrun_program.py, these files use only what a release promises to keep: the
library, the command line, etcd's JSON gateway and the client protocol.

The three members of `cluster` hold the same state in different forms:

    n1  everything is in the log, the store is empty; killed by SIGKILL during writes
    n2  everything is in the store, the log is compacted; stopped by SIGTERM
    n3  joined later: the store is a received snapshot, the rest is in the log; killed by SIGKILL

Two members of `repaired` have found damage in their logs:

    n1  has the whole log, with a last write that only n3 has acknowledged, too
    n2  has caught up after its repair, and was stopped before the last write
    n3  has lost the last write, and has not caught up: it must not vote for n2. Version 0.3.0 has cut its log, and
        later versions keep the damaged file until the other members hold an election

`successor` was restored from the backup under the name of the old cluster, and was never started.

The one member of `imported` was restored from a file of etcd, so its store has format 3. It also has the data that
changes by itself, and so cannot be in `cluster`, whose keys and revisions are all compared.
"""

import io
import json
import lzma
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Iterable, Iterator, Mapping, NoReturn

import raftkv

# After the import of raftkv, so that the interpreter of another release has its own. Not when a test imports this file:
# its members would run the checkout instead of the compiled build.
if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).resolve().parents[2] / folder) for folder in (".", "jepsen-like")]

from tests.compatibility.common import (
    CLIENT_PORTS,
    CLUSTER_NAME,
    DEV_PORT,
    FADING_SECONDS,
    HOLD_SECONDS,
    HOST,
    PEER_PORTS,
    RAFTKV,
    RESTORED_PORT,
    SESSION_MS,
    USERS,
    run,
    wait_until,
)
from tests.compatibility.contents import (
    add_users,
    fill,
    finish_0_3,
    kept_lease,
    rewrite,
    through_etcd,
    use_0_3,
    use_recipes,
)
from tests.compatibility.contents_0_4 import finish_0_4, use_0_4, use_imported
from tests.compatibility.contents_0_6 import console_cookies, finish_0_6, use_0_6
from tests.compatibility.contents_0_7 import certificate_files, finish_0_7, use_0_7
from tests.compatibility.contents_0_8 import finish_0_8, use_0_8
from tests.compatibility.contents_0_9 import finish_0_9, use_0_9
from tests.compatibility.contents_0_10 import finish_0_10, use_0_10
from tests.compatibility.etcd_file import etcd_snapshot
from tests.compatibility.protocols import SESSION_WRITES_OF_0_7, http_status, root_token, snapshot_of, write_in_session
from tests.compatibility.questions import (
    NOT_RESTORED,
    QUESTIONS,
    ask,
    ask_imported,
    has_0_3,
    has_0_4,
    has_0_6,
    has_0_7,
    has_0_8,
    has_0_9,
    has_0_10,
    keys,
    questions_of,
)

# Members, as processes.


def is_ready(endpoint: str) -> bool:
    return http_status(endpoint, "/readyz") == 200


class Members:
    """Daemons with data directories in one folder. The end of the block kills those that still run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> "Members":
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def start(self, name: str, client_port: int, peer_port: int, *flags: str, **limits: int) -> str:
        """Starts a member, which is not ready yet. Returns its client endpoint."""
        endpoint = f"{HOST}:{client_port}"
        environment = {f"RAFTKV_LIMITS_{limit.upper()}": str(value) for limit, value in limits.items()}
        words = ["--name", name, "--data-dir", str(self.directory / name), "--listen", endpoint]
        words += ["--listen-peer", f"{HOST}:{peer_port}", "--allow-insecure-peers", *flags]
        with open(self.directory / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                [*RAFTKV, "serve", *words], env={**os.environ, **environment}, stdout=log, stderr=log
            )
        return endpoint

    def stop(self, name: str, number: signal.Signals) -> None:
        process = self.processes.pop(name)
        process.send_signal(number)
        process.wait(20)


def pack(directory: Path, target: Path) -> None:
    """A tar.xz that depends only on names and contents. Logs of the processes are left out."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for path in sorted(directory.rglob("*")):
            entry = tarfile.TarInfo(str(path.relative_to(directory)))
            if path.is_dir():
                entry.type = tarfile.DIRTYPE
                tar.addfile(entry)
            elif path.name != "log" and path.suffix != ".log":
                entry.size = path.stat().st_size
                with path.open("rb") as file:
                    tar.addfile(entry, file)
    # A dictionary larger than the archive stores what the members have in common only once.
    filters = [{"id": lzma.FILTER_LZMA2, "preset": 3, "dict_size": 1 << 26}]
    target.write_bytes(lzma.compress(data.getvalue(), filters=filters))


def save_json(target: Path, document: Mapping[str, Any]) -> None:
    """One line for each key, event or item, so that a diff is readable."""
    target.write_text("".join(lines(document, "")) + "\n")


def lines(value: Any, indent: str) -> Iterator[str]:
    inner = indent + " "
    if isinstance(value, dict) and len(json.dumps(value)) > 300:
        items = [[f"{inner}{json.dumps(key)}: ", *lines(item, inner)] for key, item in sorted(value.items())]
        yield "{\n" + ",\n".join("".join(item) for item in items) + f"\n{indent}}}"
    elif isinstance(value, list) and len(json.dumps(value)) > 300:
        yield "[\n" + ",\n".join(f"{inner}{json.dumps(item)}" for item in value) + f"\n{indent}]"
    else:
        yield json.dumps(value)


SMALL = {"wal_segment_bytes": 256 * 1024, "session_ttl_ms": SESSION_MS}
ONLY_LOG = {**SMALL, "commit_interval_ms": 3_600_000}
ONLY_STORE = {**SMALL, "commit_interval_ms": 50, "log_retained_entries_max": 100, "log_retained_bytes_max": 65536}


def write_cluster(target: Path, directory: Path, members: Members) -> None:
    """Three members and their answers, and backups of one member."""
    founders = ",".join(f"{name}={HOST}:{PEER_PORTS[name]}" for name in ("n1", "n2"))
    flags = ("--cluster-name", CLUSTER_NAME, "--initial-cluster", founders)
    first = members.start("n1", CLIENT_PORTS["n1"], PEER_PORTS["n1"], *flags, **ONLY_LOG)
    second = members.start("n2", CLIENT_PORTS["n2"], PEER_PORTS["n2"], *flags, "--priority", "10", **ONLY_STORE)
    wait_until(lambda: is_ready(first) and is_ready(second), "two members")
    expected: dict[str, Any] = {}
    with raftkv.Client([first, second], timeout=20) as kv:
        granted_s = time.monotonic()
        fading = kv.lease_grant(FADING_SECONDS)
        kv.put("lease/fading", "stays", lease=fading.id)
        fill(kv)
        through_etcd(second)
        ended = os.urandom(16)
        write_in_session([first, second], ended, None, register=True)
        add_users(kv)

    root = raftkv.Client([first, second], user="root", password=USERS["root"], timeout=20)
    root.member_add("n4", f"{HOST}:1", learner=True)
    root.member_remove("n4")
    join = ("--cluster-name", CLUSTER_NAME, "--join", second, "--join-user", f"root:{USERS['root']}")
    third = members.start("n3", CLIENT_PORTS["n3"], PEER_PORTS["n3"], *join, **ONLY_LOG)
    everybody = [first, second, third]
    wait_until(lambda: [one.voter for one in root.members()] == [True] * 3 and is_ready(third), "n3 to vote")
    root.compact(root.range("a").revision - 60)
    rewrite(root)
    expected["held"] = use_recipes(root, kept_lease(root))
    use_0_3(root, ",".join(everybody))
    use_0_4(root, ",".join(everybody))
    use_0_6(root, ",".join(everybody))
    use_0_7(root)
    use_0_8(root)
    use_0_9(root)
    use_0_10(root, ",".join(everybody))
    expected["cookies"] = console_cookies(second)
    wait_until(lambda: time.monotonic() > granted_s + FADING_SECONDS / 2 + 2, "half of the lease", FADING_SECONDS)
    session = os.urandom(16)
    login = ("root", USERS["root"])
    expected["session"] = session.hex()
    expected["ended session"] = ended.hex()
    expected["session answers"] = write_in_session(everybody, session, login, register=True)
    expected["ended session answers"] = write_in_session(everybody, ended, login, register=False)
    expected["session of 0.7"] = write_session_of_0_7(everybody, login)
    write_backups(target, directory, second)

    # n1 is killed during writes, so the others have entries that n1 lacks.
    writing = subprocess.Popen([sys.executable, __file__, "keep-writing", ",".join(everybody)], stdout=subprocess.PIPE)
    assert writing.stdout is not None
    for _ in range(20):
        writing.stdout.readline()
    members.stop("n1", signal.SIGKILL)
    writing.terminate()
    writing.communicate()

    def answers_of_one_revision() -> dict[str, Any] | None:
        """The last write of the terminated process can be committed between two questions."""
        found = ask(f"{second},{third}")
        return found if found["keys"]["revision"] == root.range("a").revision else None

    expected |= wait_until(answers_of_one_revision, "the last write to be committed")
    expected["cluster id"] = root.status()[1]["cluster_id"]
    expected["fading lease"] = {
        "id": fading.id,
        "promised": FADING_SECONDS / 2,
        "remaining": root.lease_ttl(fading.id).remaining,
    }
    members.stop("n3", signal.SIGKILL)
    members.stop("n2", signal.SIGTERM)
    pack(members.directory, target / "cluster.tar.xz")
    save_json(target / "cluster.json", expected)


def write_session_of_0_7(endpoints: list[str], login: tuple[str, str]) -> dict[str, Any]:
    """A new session, and the answers that it gives to repeated writes."""
    session = os.urandom(16)
    write_in_session(endpoints, session, login, register=True, writes=SESSION_WRITES_OF_0_7)
    answers = write_in_session(endpoints, session, login, register=False, writes=SESSION_WRITES_OF_0_7)
    assert [answer[1] if answer[0] else "done" for answer in answers] == [*["answer_dropped"] * 2, "done"], answers
    return {"id": session.hex(), "answers": answers}


def keep_writing(endpoints: str) -> None:
    """Prints a line for each write, until SIGTERM."""
    with raftkv.Client(endpoints, user="root", password=USERS["root"], timeout=20) as kv:
        for number in range(1000):
            kv.put("burst", f"{number}")
            print(number, flush=True)


def write_repaired(target: Path, members: Members) -> None:
    """Three members, of which two have repaired their logs. See the header of this file."""
    names = ("n1", "n2", "n3")
    endpoints = {name: f"{HOST}:{CLIENT_PORTS[name]}" for name in names}
    founders = ",".join(f"{name}={HOST}:{PEER_PORTS[name]}" for name in names)

    def start(name: str) -> None:
        flags = ("--cluster-name", CLUSTER_NAME, "--initial-cluster", founders)
        members.start(name, CLIENT_PORTS[name], PEER_PORTS[name], *flags, **ONLY_LOG)

    def has(name: str, key: str) -> bool:
        with raftkv.Client(endpoints[name]) as own:
            return is_ready(endpoints[name]) and own.get(key, stale=True) is not None

    def damage_and_start(name: str, value: str) -> None:
        overwrite(sorted((members.directory / name / "wal").glob("*.wal")), value.encode())
        start(name)
        wait_until(lambda: (members.directory / name / "damaged").exists(), f"{name} to find the damage")
        wait_until(lambda: http_status(endpoints[name], "/livez") == 200, f"{name} to run with the log that is left")

    for name in names:
        start(name)
    wait_until(lambda: all(map(is_ready, endpoints.values())), "three members")
    with raftkv.Client(list(endpoints.values()), timeout=20) as kv:

        def write(key: str, value: str, witness: str) -> None:
            kv.put(key, value)
            kv.put(f"{key}/behind", "")  # damage in the last record would look like a write that a crash has torn
            wait_until(lambda: has(witness, f"{key}/behind"), f"{witness} to have {key}")

        write("first", "n2 loses this and gets it again", "n2")
        members.stop("n2", signal.SIGKILL)
        damage_and_start("n2", "n2 loses this and gets it again")
        write("second", "after the repair of n2", "n2")
        members.stop("n2", signal.SIGTERM)
        write("last", "n3 loses this, so only n1 has it", "n3")
        expected = {"keys": keys(kv)}
    members.stop("n1", signal.SIGKILL)
    members.stop("n3", signal.SIGKILL)
    damage_and_start("n3", "n3 loses this, so only n1 has it")
    members.stop("n3", signal.SIGTERM)
    pack(members.directory, target / "repaired.tar.xz")
    save_json(target / "repaired.json", expected)


def overwrite(files: Iterable[Path], value: bytes) -> None:
    """Damages a stored value wherever these files have it."""
    damaged = [path for path in files if value in path.read_bytes()]
    assert damaged, f"no file has {value!r}"
    for path in damaged:
        path.write_bytes(path.read_bytes().replace(value, b"?" * len(value)))


def write_backups(target: Path, directory: Path, endpoint: str) -> None:
    """A backup from `raftkv snapshot save`, one as `etcdctl snapshot save` makes it, and members restored from it."""
    folder = directory / "backup"
    folder.mkdir()
    login = ("--endpoints", endpoint, "--user", "root", "--password", USERS["root"])
    run("snapshot", "save", str(folder / "backup.rkv"), *login)
    (folder / "backup-etcd.db").write_bytes(snapshot_of(endpoint, root_token(endpoint)))
    expected: dict[str, Any] = {"status": {}}
    for path in sorted(folder.iterdir()):
        expected["status"][path.name] = json.loads(run("snapshot", "status", str(path), "-o", "json"))
    with Members(directory / "restored") as restored:
        restored.directory.mkdir()
        member = ("--name", "n1", "--cluster-name", "new")
        run("snapshot", "restore", str(folder / "backup.rkv"), "--data-dir", str(restored.directory / "n1"), *member)
        found = restored.start("n1", RESTORED_PORT, RESTORED_PORT + 1, "--cluster-name", "new", **ONLY_STORE)
        wait_until(lambda: is_ready(found), "the restored member")
        expected |= ask(found, [name for name in QUESTIONS if name not in NOT_RESTORED])
        restored.stop("n1", signal.SIGTERM)
    pack(restored.directory, target / "restored.tar.xz")
    successor = ("--data-dir", str(directory / "successor" / "n1"), "--name", "n1", "--cluster-name", CLUSTER_NAME)
    (directory / "successor").mkdir()
    run("snapshot", "restore", str(folder / "backup.rkv"), *successor)
    pack(directory / "successor", target / "successor.tar.xz")
    pack(folder, target / "backup.tar.xz")
    save_json(target / "backup.json", expected)


def write_imported(target: Path, directory: Path) -> None:
    """One member that was restored from a snapshot of etcd. See the header of this file."""
    file = directory / "etcd.db"
    file.write_bytes(etcd_snapshot(directory / "etcd"))
    with Members(directory / "imported") as members:
        members.directory.mkdir()
        flags = ("--cluster-name", CLUSTER_NAME)
        member = ("--data-dir", str(members.directory / "n1"), "--name", "n1")
        run("snapshot", "restore", str(file), *member, *flags)
        endpoint = members.start("n1", CLIENT_PORTS["n1"], PEER_PORTS["n1"], *flags, **ONLY_STORE)
        wait_until(lambda: is_ready(endpoint), "the restored member")
        use_imported(endpoint, directory)
        expected = ask_imported(endpoint)
        members.stop("n1", signal.SIGTERM)
    pack(members.directory, target / "imported.tar.xz")
    save_json(target / "imported.json", expected)


def write_dev(target: Path, directory: Path) -> None:
    """The directory of `raftkv dev` with one member and without authentication."""
    data_dir = directory / "dev"
    words = ("dev", "--nodes", "1", "--port", str(DEV_PORT), "--data-dir", str(data_dir))
    environment = {**os.environ, "RAFTKV_LIMITS_WAL_SEGMENT_BYTES": str(SMALL["wal_segment_bytes"])}
    process = subprocess.Popen([*RAFTKV, *words], stdout=subprocess.DEVNULL, env=environment)
    endpoint = f"{HOST}:{DEV_PORT}"
    try:
        wait_until(lambda: is_ready(endpoint), "raftkv dev")
        with raftkv.Client(endpoint) as kv:
            for number in range(30):
                kv.put("key", f"{number}")
            lease = kv.lease_grant(HOLD_SECONDS)
            kv.put("leased", "value", lease=lease.id)
            kv.compact(10)
            expected = {
                name: QUESTIONS[name](kv) for name in ("keys", "compaction", "past", "events", "leases", "members")
            }
    finally:
        process.terminate()
        process.wait(20)
    pack(data_dir, target / "dev.tar.xz")
    save_json(target / "dev.json", expected)


def main(target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for variable in [name for name in os.environ if name.startswith("RAFTKV_")]:
        del os.environ[variable]
    with ExitStack() as stack:
        directory = Path(tempfile.mkdtemp(prefix="raftkv-data-"))
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        save_json(target / "certificates.json", certificate_files(directory / "tls"))
        write_dev(target, directory)
        write_imported(target, directory)
        (directory / "repaired").mkdir()
        with Members(directory / "repaired") as repaired:
            write_repaired(target, repaired)
        (directory / "members").mkdir()
        write_cluster(target, directory, stack.enter_context(Members(directory / "members")))
    for path in sorted(target.iterdir()):
        print(f"{path}: {path.stat().st_size} bytes")
    end()


def fill_member(endpoint: str, release: str) -> None:
    """Data of every kind that `release` knows, for a new cluster of one member."""
    with raftkv.Client(endpoint, timeout=20) as kv:
        fill(kv)
        through_etcd(endpoint)
        add_users(kv)
    root = raftkv.Client(endpoint, user="root", password=USERS["root"], timeout=20)
    root.compact(root.range("a").revision - 60)
    rewrite(root)
    use_recipes(root, kept_lease(root))
    if has_0_3(release):
        use_0_3(root, endpoint)
    if has_0_4(release):
        use_0_4(root, endpoint)
    if has_0_6(release):
        use_0_6(root, endpoint)
    if has_0_7(release):
        use_0_7(root)
    if has_0_8(release):
        use_0_8(root)
    if has_0_9(release):
        use_0_9(root)
    if has_0_10(release):
        use_0_10(root, endpoint)


def end() -> NoReturn:
    """An orderly exit would release the locks, grants and claims."""
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["keep-writing", endpoints]:
            keep_writing(endpoints)
        case ["fill", endpoint, release]:  # this one and the next two are for tests/upgrade
            fill_member(endpoint, release)
            end()
        case ["ask", endpoints, release]:
            print(json.dumps(ask(endpoints, questions_of(release))))
        case ["finish", endpoints, release]:
            if has_0_3(release):
                finish_0_3(endpoints)
            if has_0_4(release):
                finish_0_4(endpoints)
            if has_0_6(release):
                finish_0_6(endpoints)
            if has_0_7(release):
                finish_0_7(endpoints)
            if has_0_8(release):
                finish_0_8(endpoints)
            if has_0_9(release):
                finish_0_9(endpoints)
            if has_0_10(release):
                finish_0_10(endpoints)
        case [target]:
            main(Path(target))
