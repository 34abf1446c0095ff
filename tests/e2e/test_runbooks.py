"""The runbooks for compose, word for word from the manual. In the order of this file, on one cluster."""

import re
from contextlib import contextmanager
from typing import Iterator

import pytest

from tests.support.lost_machines import LostMachines
from tests.support.runbook import block
from tests.support.runbook_commands import ComposeRunbook, inline
from tests.support.waiting import wait_until

from .harness.compose import MEMBERS, ComposeCluster

WAIT_SECONDS = 60.0


@pytest.fixture(scope="module")
def compose_cluster(built: ComposeCluster) -> Iterator[ComposeCluster]:
    """The page's first commands."""
    start, put, get = ComposeRunbook().first_steps
    built.type(start)
    built.wait_healthy()
    built.type(put)
    page_endpoints = re.findall(r"--endpoints (\S+)", get)[0]
    assert built.type(get.replace(page_endpoints, built.endpoints())) == "hello\n"
    yield built
    built.compose("down", "--volumes", "--remove-orphans")
    built.type("rm -rf tls docker-compose.override.yml backup.rkv")


def follow(cluster: ComposeCluster, lines: list[str]) -> None:
    for line in lines:
        cluster.type(line.replace("PROJECT", cluster.project))


def in_container(command: str) -> str:
    """`raftkv ...` in the member's container, as the page says."""
    return f"{ComposeRunbook().in_member} {command}"


@contextmanager
def first_member_replaced(cluster: ComposeCluster) -> Iterator[None]:
    """The runbook for a restore, in which the block rewrites n1's volume. n2 and n3 return before they are emptied."""
    page = ComposeRunbook()
    stop, _, _, empty, start_first, start_all = page.restore
    with LostMachines(cluster.shell(), cluster.endpoints().split(",")) as clients:
        follow(cluster, [stop])
        yield
        follow(cluster, [start_first])
        clients.check_return(lambda: cluster.type("docker compose start n2 n3"))
        follow(cluster, [page.keep_out, empty, start_first, start_all])
        cluster.wait_healthy()


def test_back_up_and_restore(compose_cluster: ComposeCluster) -> None:
    compose_cluster.type(in_container("raftkv put saved 1"))
    save = ComposeRunbook().save
    compose_cluster.type(save)
    compose_cluster.type(in_container("raftkv put saved wrong"))
    with first_member_replaced(compose_cluster):
        follow(compose_cluster, ComposeRunbook().restore[1:3])
    wait_all_have(compose_cluster, "saved")
    assert compose_cluster.type("find . -name 'backup.rkv' -printf '%p %m'") == "./backup.rkv 600"


def wait_all_have(cluster: ComposeCluster, key: str) -> None:
    cluster.wait_healthy()
    for member in MEMBERS:
        cluster.wait_caught_up(member)
        assert cluster.cli("get", key, members=(member,)) == "1\n"


def test_replace_a_member(compose_cluster: ComposeCluster) -> None:
    *delete, let_in = ComposeRunbook().replace
    follow(compose_cluster, delete)
    wait_until(
        lambda: "is empty: run `raftkv member remove " in compose_cluster.compose("logs", "--no-color", "n2"),
        "the new member to say what it waits for",
        deadline_s=WAIT_SECONDS,
    )
    compose_cluster.type(in_container(let_in))
    wait_all_have(compose_cluster, "saved")


def test_recover_a_lost_quorum(compose_cluster: ComposeCluster) -> None:
    """As for a backup, with another command in the second step."""
    compose_cluster.cli("put", "last", "1")
    compose_cluster.wait_caught_up("n1")
    recover = ComposeRunbook().recover.removeprefix("raftkv ")
    restore = ComposeRunbook().restore[2]
    with first_member_replaced(compose_cluster):
        compose_cluster.type(re.sub(r"-v \S+ n1 snapshot.*", f"n1 {recover}", restore), given="n1\n")
    wait_all_have(compose_cluster, "last")


def test_grow_and_shrink(compose_cluster: ComposeCluster) -> None:
    start = ComposeRunbook().grow
    file = compose_cluster.context / "docker-compose.yml"
    before = file.read_text()
    (service,) = re.findall(r"^  n3:\n(?:    .*\n)+", before, re.MULTILINE)
    new = service.replace("n3", "n4").replace("N3", "N4").replace("2383", "2385")
    file.write_text(before.replace(service, service + new).replace("  n3: {}", "  n3: {}\n  n4: {}"))
    compose_cluster.type(start)
    compose_cluster.wait_healthy("n4")
    wait_until(lambda: compose_cluster.voters() == {*MEMBERS, "n4"}, "n4 to vote", deadline_s=WAIT_SECONDS)
    compose_cluster.type(in_container("raftkv member remove n4"))
    remove = ComposeRunbook().remove
    compose_cluster.type(remove.replace("n5", "n4"))
    # `down --volumes` will not know this volume, and a later test adds a member with the same name.
    compose_cluster.engine.docker("volume", "rm", f"{compose_cluster.project}_n4")
    file.write_text(before)
    assert compose_cluster.voters() == set(MEMBERS)


def test_upgrade_and_roll_back(compose_cluster: ComposeCluster) -> None:
    """The image gets another version, as after `git pull`."""
    build, replace = ComposeRunbook().upgrade
    before = compose_cluster.engine.docker("images", "-q", compose_cluster.image)
    (compose_cluster.context / "README.md").write_text("Another version\n")
    old_images = running_images(compose_cluster)
    # The tests use a repository of their own, so that they leave the images of a real cluster alone.
    repository = compose_cluster.image.removesuffix(":local")
    keep = block("Before you upgrade with compose").replace("raftkv:", f"{repository}:")
    bring_back = inline("Rolling back", "docker tag ").replace("raftkv:", f"{repository}:")
    compose_cluster.type(keep)
    try:
        compose_cluster.type(build)
        replace_each_member(compose_cluster, replace)
        assert compose_cluster.engine.docker("images", "-q", compose_cluster.image) != before
        assert running_images(compose_cluster).isdisjoint(old_images)
        wait_all_have(compose_cluster, "last")

        new_image = compose_cluster.engine.docker("images", "-q", compose_cluster.image)
        compose_cluster.type(bring_back)
        replace_each_member(compose_cluster, replace)
        assert running_images(compose_cluster) == old_images
        wait_all_have(compose_cluster, "last")
        compose_cluster.engine.docker("rmi", new_image)
    finally:
        compose_cluster.engine.docker("rmi", "--force", keep.split()[-1])


def replace_each_member(cluster: ComposeCluster, command: str) -> None:
    leader = cluster.leader()
    for member in (*(member for member in MEMBERS if member != leader), leader):
        cluster.type(command.replace("n3", member))
        cluster.wait_healthy(member)


def running_images(cluster: ComposeCluster) -> set[str]:
    return {cluster.engine.docker("inspect", "--format", "{{.Image}}", cluster.container(member)) for member in MEMBERS}
