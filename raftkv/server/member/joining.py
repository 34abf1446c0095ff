"""How a member without data becomes part of a cluster: it bootstraps a new one, or joins an existing one.

The same configuration works for every start. `initial_cluster` lists the initial members. `join` lists the addresses to
ask whether the cluster already exists. If it does, the member asks the leader to add it. Otherwise the member starts as
an initial member, and waits for the others (founding.py).

A member that has lost its data has forgotten its votes and the entries that it acknowledged. Under its old id, it could
help to elect a leader that lacks acknowledged writes. So each data directory has a random id, its incarnation. Peers
refuse an unknown one (PeerRegistry), and the member must join with a new member id (`join`).
"""

import asyncio
import contextlib
import enum
import logging
import secrets
import shutil
import ssl
from itertools import compress, cycle
from pathlib import Path
from typing import Any, Callable, Final

import msgpack

from raftkv.errors import (
    AuthFailed,
    AuthNotEnabled,
    ClusterMismatch,
    ConfigError,
    Corruption,
    IncarnationMismatch,
    InvalidRequest,
    MembershipRefused,
    PermissionDenied,
    ProtocolError,
    QuorumWouldBeLost,
    RaftKVError,
    Unreachable,
    Unsupported,
    UserEmpty,
)
from raftkv.server.config.config import DaemonConfig
from raftkv.server.config.tls import join_context
from raftkv.server.storage import json_files
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.storage.member_file import Membership, load_membership, save_membership
from raftkv.server.support.repairs import data_error
from raftkv.server.transport.addresses import split_address
from raftkv.server.transport.tls import describe_tls_error
from raftkv.wire import builders, causes
from raftkv.wire.commands import OK, Answer, Command, error_of, failure
from raftkv.wire.layouts import Failure, view
from raftkv.wire.protocol import AUTHENTICATE, CHANGE_MEMBERS, FORWARD, HELLO, MEMBERS, PREFACE, hello_options
from raftkv.wire.versions import is_too_old, why_too_old

log = logging.getLogger("raftkv.joining")

ANSWER_SECONDS_MAX: Final = 10.0
SEARCH_SECONDS_MAX: Final = 2.0
RETRY_SECONDS: Final = 0.5
SEARCH_AGAIN_SECONDS: Final = 2.0
ANSWER_BYTES_MAX: Final = 1 << 20
FILE_NAME: Final = "joining.json"

_NO_ANSWER = (OSError, EOFError, TimeoutError, ProtocolError)
# Retrying does not help after these errors.
_FINAL = (ClusterMismatch, ConfigError, IncarnationMismatch, InvalidRequest, MembershipRefused, Unsupported)
# The messages of these login errors advise options of the client, which a member does not have. So `join` replaces them
# with advice about the member's `join_user` setting.
_LOGIN_REFUSED = (UserEmpty, AuthFailed, PermissionDenied)
# OpenSSL's codes for a certificate whose issuer is missing or not trusted.
_UNKNOWN_CA = (2, 18, 19, 20, 21)


class NoMembership(enum.Enum):
    """Why a member cannot start on a data directory in its current state."""

    REMOVED = enum.auto()  # The member was removed from the cluster, and has not been added again.
    HAS_TO_JOIN = enum.auto()  # The member has no data, and must ask an existing cluster to add it.


async def prepare_membership(config: DaemonConfig, directory: DataDirectory) -> Membership | NoMembership:
    """Load the saved membership, or create one if this member bootstraps the cluster. Raises RaftKVError.

    The data of a member that was removed and added again is deleted here.
    """
    path = directory.path
    membership, joining = load_membership(path), _load_joining(path)
    if membership is not None and joining.get("forgets") == membership.incarnation:
        _delete_data(directory)  # A crash interrupted `forget_membership`, so finish its deletion.
        membership = None
    if membership is not None:
        if not membership.removed:
            return membership
        if not await _is_announced(config, membership):
            return NoMembership.REMOVED
        log.warning("this member was removed and added again: it deletes its old data")
        forget_membership(directory, membership)
    elif not directory.is_new():
        raise data_error(Corruption, f"{path} has a log but no member.json")
    elif not config.join or (not joining and config.name in config.initial_cluster and not await _find_cluster(config)):
        membership = found(config)
        save_membership(path, membership)
        return membership
    return NoMembership.HAS_TO_JOIN


def found(config: DaemonConfig) -> Membership:
    """Build the membership of a member that bootstraps a new cluster. Raises ConfigError."""
    if not config.initial_cluster:
        raise ConfigError(
            f"--initial-cluster or --join: is required on an empty data directory, for example {config.name}="
            f"{config.advertise_peer} for --initial-cluster"
        )
    if config.name not in config.initial_cluster:
        raise ConfigError(
            f"--initial-cluster does not contain this member, {config.name!r}: it names"
            f" {', '.join(sorted(config.initial_cluster))}; a further member needs --join"
        )
    return Membership.bootstrap(config.cluster_name, config.name, dict(config.initial_cluster))


def forget_membership(directory: DataDirectory, membership: Membership) -> None:
    """Delete the data of a member that the cluster no longer accepts, so that it can join as a new member."""
    incarnation = secrets.randbits(62) or 1
    json_files.write(directory.path / FILE_NAME, {"incarnation": incarnation, "forgets": membership.incarnation})
    _delete_data(directory)


def _delete_data(directory: DataDirectory) -> None:
    """Delete the member's data. member.json is deleted last, so that the next start can finish after a crash."""
    for folder in (directory.store_path, directory.snapshots_path, directory.wal_path):
        for path in folder.iterdir():
            if path.name == "lost+found":
                continue
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
    for name in ("peers.json", "member.json"):
        (directory.path / name).unlink(missing_ok=True)


async def join(
    config: DaemonConfig, directory: Path, on_waiting: Callable[[str], None] = lambda reason: None
) -> Membership:
    """Ask the cluster to add this member, and save its membership. Raises RaftKVError if it is refused.

    Retries until there is an answer, and calls `on_waiting` with the reason after a failed attempt.

    A member that has lost its data joins as a learner with a new id, and votes once it holds the log. An operator must
    first remove its old id, and the members that still have their data commit that removal. With `initial_cluster` set,
    this function waits for the removal instead of failing.

    If a member without data reaches no peer at startup, it first tries to bootstrap the cluster. It calls this function
    later, when the peers refuse its new incarnation (the random id of its data directory).
    """
    assert config.join, "there is a member to ask"
    # Save the incarnation (the data directory's random id) before sending it. A retry after a crash then sends the same
    # one, so the cluster does not add a second member.
    incarnation = _load_joining(directory).get("incarnation")
    if incarnation is None:
        incarnation = secrets.randbits(62) or 1
        json_files.write(directory / FILE_NAME, {"incarnation": incarnation})
    new_member = builders.new_member(config.name, config.advertise_peer, incarnation=incarnation)
    command = builders.change_members({"add": [new_member]})
    others = [address for address in config.join if address not in (config.advertise, *config.listen)]
    addresses, leaders, said = cycle(others or config.join), list[str](), set[str]()
    refused_by = ""  # The address of the member that last refused the request to join.
    while True:
        is_named = bool(leaders)  # True if another member has named the next address as the leader.
        address = leaders.pop() if is_named else next(addresses)
        try:
            answer = await _ask(address, config, command)
        except ssl.SSLCertVerificationError as error:
            reason = f"the certificate of {address} cannot be verified: {_certificate_advice(error, config)}"
            is_news, refused_by = True, address
        except _NO_ANSWER as error:
            reason = f"{address} does not answer: {str(error) or type(error).__name__}"
            # Do not replace one member's refusal with "no answer" from another member. The refusal says more.
            is_news = refused_by in ("", address)
        else:
            if answer[0] == OK:
                return _save(config, directory, incarnation, answer[1])
            refusal = error_of(answer)
            if isinstance(refusal, _LOGIN_REFUSED):
                raise type(refusal)(
                    f"{address} does not let this member join ({refusal.code}): {_login_advice(refusal, config)}"
                )
            if _is_final(refusal, config):
                raise refusal
            leader = refusal.details.get("leader")
            if leader and leader.get("address") and leader["address"] != address:
                leaders.append(leader["address"])
                if not is_named:
                    continue
                # The member that was named as leader redirects, too. Sleep before following this redirect, because
                # during an election two members may redirect to each other.
            reason = f"{address}: {refusal.message}{_advice(refusal, config)}"
            is_news, refused_by = True, address
        _say(said, reason)
        if is_news:
            on_waiting(reason)
        await asyncio.sleep(RETRY_SECONDS)


def _is_final(refusal: RaftKVError, config: DaemonConfig) -> bool:
    # Adding a learner cannot break the quorum. So QuorumWouldBeLost means that there is no quorum now: retry.
    if isinstance(refusal, QuorumWouldBeLost):
        return False
    if isinstance(refusal, MembershipRefused) and config.initial_cluster:
        return False
    return isinstance(refusal, _FINAL)


def _certificate_advice(error: ssl.SSLCertVerificationError, config: DaemonConfig) -> str:
    cause = describe_tls_error(error).rstrip(".")
    if error.verify_code not in _UNKNOWN_CA:
        return cause
    if config.cacert is not None:
        return f"{cause}. RAFTKV_CACERT is {config.cacert}, which this member cannot read or which lacks that CA"
    return f"{cause}. Append its CA to {config.cert_file}, or start this member with that CA's file in RAFTKV_CACERT"


def _login_advice(refusal: RaftKVError, config: DaemonConfig) -> str:
    if config.join_user is None:
        cause = "the cluster has users"
    elif isinstance(refusal, PermissionDenied):
        cause = "the user in join_user lacks the role root"
    else:
        cause = "the name or password in join_user is wrong (a restored cluster has the users of its backup)"
    return (
        f"{cause}, so set join_user (--join-user, RAFTKV_JOIN_USER) to NAME:PASSWORD of a user with the role root, "
        "and start this member again"
    )


def _advice(refusal: RaftKVError, config: DaemonConfig) -> str:
    if not isinstance(refusal, MembershipRefused) or not (member_id := refusal.details.get("id")):
        return ""
    # By name, a repeated command would remove this member again.
    return f". This data directory is empty: run `raftkv member remove {member_id}`, and this member joins by itself"


async def wait_for_cluster(config: DaemonConfig, on_found: Callable[[str], None]) -> None:
    """Ask at the `join` addresses until a member of a cluster answers, and call `on_found` with its address.

    A member runs this while it waits for the other members of `initial_cluster`. They may never answer, because the
    cluster may already exist and have replaced all of them.
    """
    while True:
        await asyncio.sleep(SEARCH_AGAIN_SECONDS)
        # A cluster with another name at a `join` address is ignored here. The next start reports it as an error.
        with contextlib.suppress(ClusterMismatch, ConfigError):
            if address := await _find_cluster(config):
                on_found(address)
                return


async def _find_cluster(config: DaemonConfig) -> str:
    """The first `join` address at which a cluster member answers; "" if there is none. Raises ClusterMismatch."""

    async def is_member(address: str) -> bool:
        if (answer := await probe(address, config)) is None:
            return False
        if answer[0] == OK:
            return bool(answer[1].get("cluster_id"))
        error = error_of(answer)
        if isinstance(error, ClusterMismatch):
            raise error
        return False

    found = await asyncio.gather(*map(is_member, config.join))
    return next(compress(config.join, found), "")


async def _is_announced(config: DaemonConfig, removed: Membership) -> bool:
    """Whether an operator has added this removed member again: the cluster lists it under a new, unused id."""
    for address in config.join:
        if (answer := await probe(address, config, [MEMBERS])) is None:
            continue
        if answer[0] == OK:
            return any(
                row["id"] != removed.node_id
                and not row["version"]
                and (row["name"] == config.name or (not row["name"] and row["peer_address"] == config.advertise_peer))
                for row in answer[1]
            )
        if isinstance(refusal := error_of(answer), _LOGIN_REFUSED):
            log.warning(
                "%s does not say whether this member was added again: %s", address, _login_advice(refusal, config)
            )
            break
    return False


async def probe(address: str, config: DaemonConfig, command: Command | None = None) -> Answer | None:
    """Like `_ask`, but return None if there is no answer within SEARCH_SECONDS_MAX."""
    try:
        async with asyncio.timeout(SEARCH_SECONDS_MAX):
            return await _ask(address, config, command)
    except _NO_ANSWER:
        return None


def is_second_cluster(answer: Answer) -> bool:
    """Whether the answer says that its sender has found a second cluster with the same name (second_cluster.py)."""
    return answer[0] != OK and causes.cause_of(error_of(answer)) == causes.SECOND_CLUSTER


async def _ask(address: str, config: DaemonConfig, command: Command | None = None) -> Answer:
    """Connect, log in, send the command and return its answer. Without a command, return the handshake's answer.

    The server must not import the client library, so this function speaks raftkv's client protocol itself. Raises one
    of _NO_ANSWER.
    """
    host, port = split_address(address)
    async with asyncio.timeout(ANSWER_SECONDS_MAX):
        reader, writer = await asyncio.open_connection(host, port, ssl=join_context(config))
        try:
            hello = hello_options(cluster_name=config.cluster_name, session=None, client="a member that joins")
            commands: list[Command] = [builders.hello(hello)]
            if command is not None:
                if config.join_user is not None:
                    name, _, password = config.join_user.partition(":")
                    commands.append(builders.authenticate(name, password))
                commands.append(command)
            writer.write(PREFACE)
            unpacker = msgpack.Unpacker(raw=False, strict_map_key=False, max_buffer_size=ANSWER_BYTES_MAX)
            answer: Answer = []
            for request_id, asked in enumerate(commands, start=1):
                writer.write(msgpack.packb([request_id, int(ANSWER_SECONDS_MAX * 900), asked]))
                answer = await _answer(reader, unpacker, request_id)
                if answer[0] != OK and view(Failure, answer).code == Unreachable.code and not is_second_cluster(answer):
                    # The other process is also waiting to join, and its error quotes the last error that it got. Do not
                    # quote it in turn: two waiting members would nest each other's messages forever.
                    raise ConnectionRefusedError("the process there runs no member at present")
                if answer[0] != OK and not (
                    asked[0] == AUTHENTICATE and view(Failure, answer).code == AuthNotEnabled.code
                ):
                    break
                if asked[0] == HELLO and commands[-1][0] == CHANGE_MEMBERS:
                    # Such a cluster would add this member as a learner, and then never reach it.
                    if is_too_old(version := answer[1]["version"]):
                        return failure(Unsupported(why_too_old(answer[1]["member_name"], version)))
                    # The address that the leader advertises may be unreachable from here, or lead to something else.
                    commands[-1] = [FORWARD, None, False, 0, command]
            return answer
        finally:
            writer.close()


async def _answer(reader: asyncio.StreamReader, unpacker: Any, request_id: int) -> Answer:
    while data := await reader.read(65536):
        try:
            unpacker.feed(data)
            for answered_id, answer in unpacker:
                # `answer[0]` comes first on purpose: an empty answer with any id then raises LookupError, which the
                # handler below reports as a ProtocolError.
                if answer[0] != OK or answered_id == request_id:
                    return list(answer)
        except (ValueError, TypeError, LookupError, msgpack.UnpackException) as error:
            raise ProtocolError(f"not a raftkv client port: {str(error) or type(error).__name__}") from error
    raise EOFError("the connection was closed: this may be a peer port, or a client port with TLS")


def _load_joining(directory: Path) -> dict[str, int]:
    """Read joining.json; empty if this member is not joining. Raises Corruption.

    `incarnation` is the data directory's new random id, which every attempt to join sends. `forgets` is its previous
    id, and shows that the data with that id is being deleted.
    """
    path = directory / FILE_NAME
    try:
        return {key: int(value) for key, value in json_files.read(path).items()}
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError, AttributeError) as error:
        raise Corruption(f"{path}: cannot be read ({error}): delete it and start again") from error


def _save(config: DaemonConfig, directory: Path, incarnation: int, answer: dict[str, Any]) -> Membership:
    members = answer["members"]
    membership = Membership(
        cluster_name=config.cluster_name,
        name=config.name,
        node_id=answer["ids"][config.name],
        incarnation=incarnation,
        initial_cluster={member["name"]: member["peer_address"] for member in members},
        cluster_id=answer["cluster_id"],
        ids={member["name"]: member["id"] for member in members},
    )
    save_membership(directory, membership)
    (directory / FILE_NAME).unlink()
    log.info("joined cluster %r as member %s (%x)", config.cluster_name, config.name, membership.node_id)
    return membership


def _say(said: set[str], text: str) -> None:
    """Log each reason for waiting only once.

    `said` keeps all earlier reasons, because the members are asked round-robin and their reasons alternate.
    """
    if text not in said:
        said.add(text)
        log.warning("cannot join yet: %s", text)
