"""Health checks over HTTP, for people, Kubernetes and clients of etcd.

| path | answer |
|---|---|
| /livez | 200 while this process works; otherwise a restart is the right remedy |
| /readyz | 200, or 503 with the reason why this member should get no clients |
| /livez/NAME, /readyz/NAME | a single one of these checks |
| /health | as etcd: {"health":"true","reason":""}, or 503 with "false" and the reason |
| /version | the version of etcd that it emulates, and its own |

`?verbose` lists the checks, and `?exclude=NAME` (repeatable) leaves a check out. For /health, `exclude` names an alarm,
and `?serializable=true` checks only what this member can answer alone. The texts are etcd's, because scripts look for
them. `/readyz?verbose` also has a line that begins with `[!]` for each thing that a ready member refuses.
"""

import json
from functools import partial
from typing import Any, Awaitable, Callable, Final, Mapping, TypeAlias

from aiohttp import web

import raftkv
from raftkv.errors import Overloaded, RaftKVError
from raftkv.server.api.status import MemberStatusView
from raftkv.wire.alarms import CORRUPT, NOSPACE
from raftkv.wire.etcd.versions import version_document

Check: TypeAlias = Callable[[MemberStatusView], Awaitable[str]]  # returns why the check failed; "" if it passed


async def _read(view: MemberStatusView, *, serializable: bool, may_be_overloaded: bool = False) -> str:
    try:
        await view.read(serializable=serializable)
    except RaftKVError as error:
        return "" if may_be_overloaded and isinstance(error, Overloaded) else error.message
    return ""


async def _is_alive(view: MemberStatusView) -> str:
    # No read is answered while this member waits for a snapshot, installs one, or applies a large entry. A restart
    # would only begin that work again. So the liveness check passes without a read.
    if view.refusal_without_store() or view.is_applying:
        return ""
    return await _read(view, serializable=True, may_be_overloaded=True)


async def _data_corruption(view: MemberStatusView) -> str:
    return "alarm activated: CORRUPT" if any(kind == CORRUPT for _, kind in view.facts().alarms) else ""


async def _ready(view: MemberStatusView) -> str:
    good, reason = view.readiness()
    return "" if good else reason


async def _non_learner(view: MemberStatusView) -> str:
    return "this member has no vote" if view.facts().is_learner else ""


LIVENESS: Final[Mapping[str, Check]] = {"serializable_read": _is_alive}
READINESS: Final[Mapping[str, Check]] = {
    "data_corruption": _data_corruption,
    "serializable_read": partial(_read, serializable=True),
    "linearizable_read": partial(_read, serializable=False),
    "ready": _ready,
}
# This check runs only when it is requested by name. Plain /readyz leaves it out, because a raftkv learner serves
# clients like any other member.
ONLY_BY_NAME: Final[Mapping[str, Check]] = {"non_learner": _non_learner}


def single_check(path: str) -> Callable[[MemberStatusView, web.BaseRequest], Awaitable[web.Response]] | None:
    """The HTTP handler for a path like /readyz/NAME; None if there is no such check."""
    _, kind, *names = path.split("/")
    known = {"livez": LIVENESS, "readyz": {**READINESS, **ONLY_BY_NAME}}.get(kind, {})
    if len(names) != 1 or names[0] not in known:
        return None
    return partial(_run, kind=kind, checks={names[0]: known[names[0]]})


async def _run(
    view: MemberStatusView, request: web.BaseRequest, kind: str, checks: Mapping[str, Check]
) -> web.Response:
    excluded = set(request.query.getall("exclude", []))
    lines, failed = [], False
    for name, check in checks.items():
        if name in excluded:
            lines.append(f"[+]{name} excluded: ok\n")
            continue
        reason = await check(view)
        view.health_checks.note(kind, name, not reason)
        failed = failed or bool(reason)
        lines.append(f"[-]{name} failed: {reason}\n" if reason else f"[+]{name} ok\n")
    if unknown := sorted(excluded - checks.keys()):
        lines.append(f"warn: some health checks cannot be excluded: no matches for {', '.join(map(repr, unknown))}\n")
    if checks is READINESS and "verbose" in request.query:
        # These do not fail the check: a balancer must still pass reads, and the deletes that free space.
        lines += [f"[!]{warning}\n" for warning in view.warnings()]
    if failed:
        return web.Response(text="".join(lines), status=503)
    return web.Response(text=("".join(lines) if "verbose" in request.query else "") + "ok\n")


livez: Final = partial(_run, kind="livez", checks=LIVENESS)
readyz: Final = partial(_run, kind="readyz", checks=READINESS)


async def health(view: MemberStatusView, request: web.BaseRequest) -> web.Response:
    excluded = set(request.query.getall("exclude", []))
    reason = await _unhealthy_reason(view, excluded, serializable=request.query.get("serializable") == "true")
    if reason:
        view.health_checks.unhealthy += 1
    else:
        view.health_checks.healthy += 1
    # The response equals etcd's byte for byte: strings instead of booleans, plain text, and a newline only after a
    # failure.
    text = _json({"health": "false" if reason else "true", "reason": reason})
    return web.Response(text=f"{text}\n", status=503) if reason else web.Response(text=text)


async def _unhealthy_reason(view: MemberStatusView, excluded: set[str], *, serializable: bool) -> str:
    """Why /health fails, in etcd's words, or "" if it passes. A disk that refuses writes counts as a NOSPACE alarm."""
    facts = view.facts()
    kinds = {kind for _, kind in facts.alarms} | (set() if facts.takes_writes else {NOSPACE})
    for kind, name in ((NOSPACE, "NOSPACE"), (CORRUPT, "CORRUPT")):
        if kind in kinds and name not in excluded:
            return f"ALARM {name}"
    if not serializable and not facts.leader:
        return "RAFT NO LEADER"
    error = await _read(view, serializable=serializable)
    return error and f"RANGE ERROR:{error}"


async def version(view: MemberStatusView, request: web.BaseRequest) -> web.Response:
    text = _json(version_document(is_founded=bool(view.facts().cluster_id), own_version=raftkv.__version__))
    return web.Response(body=text.encode(), headers={"Content-Type": "application/json"})


def _json(content: Any) -> str:
    # Compact, as etcd writes it: scripts look for {"health":"true".
    return json.dumps(content, separators=(",", ":"))
