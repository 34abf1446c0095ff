"""Where a restored member looks for another cluster with its name, and which answers keep it from serving."""

import asyncio
from pathlib import Path

import pytest

from raftkv.errors import ClusterMismatch, Unreachable
from raftkv.server.config.config import DaemonConfig, load_config
from raftkv.server.member import second_cluster
from raftkv.server.storage.member_file import save_former_addresses
from raftkv.wire.commands import OK, Answer, failure
from raftkv.wire.protocol import SECOND_CLUSTER

OWN_ID = 7
A, B, C = (f"127.0.0.1:{port}" for port in (1, 2, 3))


def configured(path: Path, **flags: str) -> DaemonConfig:
    return load_config({"name": "n1", "data_dir": str(path), **flags}, {}, directory=path)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"listen": A}, [B]),
        ({"listen": A, "join": f"{A},{B},{C}"}, [B, C]),
        ({"listen": C, "join": f"{B},{C}"}, [B]),
        ({"listen": C}, []),  # a copy at a new address
    ],
)
def test_the_addresses(tmp_path: Path, flags: dict[str, str], expected: list[str]) -> None:
    (tmp_path / "store").mkdir()
    save_former_addresses(tmp_path, [A, B])
    assert second_cluster.known_addresses(configured(tmp_path, **flags), tmp_path) == expected


@pytest.mark.parametrize("is_serving", [False, True])
@pytest.mark.parametrize(
    ("answer", "stops_at_start", "stops_later"),
    [
        (None, False, False),
        ([OK, {"cluster_id": 0, "leader": None}], False, False),
        ([OK, {"cluster_id": OWN_ID, "leader": {"id": 1}}], False, False),
        (failure(ClusterMismatch("another name")), False, False),
        ([OK, {"cluster_id": 8, "leader": None}], True, False),
        (failure(Unreachable(f"{SECOND_CLUSTER} at {C}")), True, False),
        ([OK, {"cluster_id": 8, "leader": {"id": 2}}], True, True),
    ],
)
def test_the_answers(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    answer: Answer | None,
    stops_at_start: bool,
    stops_later: bool,
    is_serving: bool,
) -> None:
    clear_rounds: list[None] = []

    async def probe(address: str, config: DaemonConfig) -> Answer | None:
        return answer if address == B and (clear_rounds or not is_serving) else None

    monkeypatch.setattr(second_cluster, "probe", probe)
    monkeypatch.setattr(second_cluster, "SEARCH_AGAIN_SECONDS", 0)
    search = second_cluster.find_second_cluster(
        configured(tmp_path),
        [B, C],
        OWN_ID,
        on_none_found=lambda: clear_rounds.append(None),
        is_only_voter=lambda: len(clear_rounds) < 3,
    )
    reason = asyncio.run(search)
    if stops_later if is_serving else stops_at_start:
        assert reason.startswith(f"{SECOND_CLUSTER} at {B}. ")
        assert len(clear_rounds) == is_serving, "a finding at the start comes before the first election"
    else:
        assert (reason, len(clear_rounds)) == ("", 3)
