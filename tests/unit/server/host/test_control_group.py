"""Control groups of v1 and v2, as a host, a container and a namespace show them."""

import logging

import pytest

from raftkv.server.host.control_group import CpuQuota, GroupMemory, folders_of, read_memory, read_memory_used

GROUP, MOUNTS = "/proc/self/cgroup", "/proc/self/mountinfo"
V2 = "30 23 0:26 {root} /sys/fs/cgroup ro,nosuid - cgroup2 cgroup rw,nsdelegate\n"
V1 = (
    "31 30 0:27 {root} /sys/fs/cgroup/cpu,cpuacct ro,nosuid - cgroup cgroup rw,cpu,cpuacct\n"
    "32 30 0:28 {root} /sys/fs/cgroup/memory ro,nosuid - cgroup cgroup rw,memory\n"
)
HYBRID = V1 + "33 30 0:29 / /sys/fs/cgroup/unified ro,nosuid - cgroup2 cgroup2 rw\n"


@pytest.mark.parametrize(
    ("group", "mounts", "folders"),
    [
        ("0::/\n", V2.format(root="/"), ["/sys/fs/cgroup"]),
        (
            "0::/system.slice/raftkv.service\n",
            V2.format(root="/"),
            ["/sys/fs/cgroup", "/sys/fs/cgroup/system.slice", "/sys/fs/cgroup/system.slice/raftkv.service"],
        ),
        ("0::/\n", V2.format(root="/.."), ["/sys/fs/cgroup"]),
        ("4:memory:/docker/a\n0::/\n", HYBRID.format(root="/docker/a"), ["/sys/fs/cgroup/memory"]),
        ("4:memory:/docker/a\n0::/\n", HYBRID.format(root="/docker/b"), ["/sys/fs/cgroup/memory"]),
        (
            "4:memory:/docker/a/b\n0::/\n",
            HYBRID.format(root="/docker/a"),
            ["/sys/fs/cgroup/memory", "/sys/fs/cgroup/memory/b"],
        ),
        ("4:memory:/a\n0::/\n", HYBRID.format(root="/"), ["/sys/fs/cgroup/memory", "/sys/fs/cgroup/memory/a"]),
        ("4:memory:/a\n", "", []),
        ("", "", []),
    ],
)
def test_the_group_of_this_process(group: str, mounts: str, folders: list[str]) -> None:
    assert folders_of("memory", {GROUP: group, MOUNTS: mounts}.get) == folders


def test_controllers_can_share_a_hierarchy() -> None:
    files = {GROUP: "2:cpu,cpuacct:/a\n4:memory:/b\n", MOUNTS: V1.format(root="/")}
    assert folders_of("cpu", files.get) == ["/sys/fs/cgroup/cpu,cpuacct", "/sys/fs/cgroup/cpu,cpuacct/a"]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"memory.max": "max\n", "memory.high": "max\n"}, None),
        ({"memory.max": "1000\n", "memory.swap.max": "0\n"}, (1000, 0)),
        ({"memory.max": "1000\n", "memory.swap.max": "max\n"}, (1000, None)),
        ({"memory.max": "1000\n", "memory.high": "800\n"}, (800, None)),
        ({"memory.max": "1000\n", "a/memory.max": "2000\n"}, (1000, None)),
        ({"memory.max": "max\n", "a/memory.max": "2000\n", "a/memory.swap.max": "5\n"}, (2000, 5)),
    ],
)
def test_the_smallest_limit_of_version_2_counts(files: dict[str, str], expected: tuple[int, int | None] | None) -> None:
    texts = {GROUP: "0::/a\n", MOUNTS: V2.format(root="/")} | {f"/sys/fs/cgroup/{file}": files[file] for file in files}
    found = read_memory(texts.get)
    assert (found and found[:2]) == expected


@pytest.mark.parametrize(
    ("limit", "with_swap", "swap_total", "expected"),
    [
        ("9223372036854771712", "9223372036854771712", "0", None),
        ("1000", "1500", "999", (1000, 500)),
        ("1000", "9223372036854771712", "999", (1000, None)),
        ("1000", "2000", "0", (1000, 0)),  # as of `docker run --memory`, on a machine without swap
    ],
)
def test_limits_of_version_1(
    limit: str, with_swap: str, swap_total: str, expected: tuple[int, int | None] | None
) -> None:
    texts = {
        GROUP: "4:memory:/docker/a\n0::/\n",
        MOUNTS: HYBRID.format(root="/docker/a"),
        "/proc/meminfo": f"MemTotal:       24682496 kB\nSwapTotal:      {swap_total:>8} kB\n",
        "/sys/fs/cgroup/memory/memory.limit_in_bytes": f"{limit}\n",
        "/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes": f"{with_swap}\n",
    }
    assert read_memory(texts.get) == (None if expected is None else GroupMemory(*expected, "/sys/fs/cgroup/memory"))


def test_page_cache_does_not_count_as_use() -> None:
    version_1 = {
        "/a/memory.usage_in_bytes": "1000\n",
        "/a/memory.stat": "inactive_file 1\nactive_file 1\ntotal_inactive_file 300\ntotal_active_file 200\n",
    }
    version_2 = {
        "/a/memory.current": "1000\n",
        "/a/memory.stat": "anon 400\ninactive_file 300\nactive_file 200\nslab_reclaimable 50\nslab 60\n",
    }
    assert read_memory_used("/a", version_1.get) == 500
    assert read_memory_used("/a", version_2.get) == 450


def test_a_cpu_quota_that_stops_the_member_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    now_s = 0.0
    texts = {GROUP: "0::/\n", MOUNTS: V2.format(root="/"), "/sys/fs/cgroup/cpu.stat": "usage_usec 5\n"}
    quota = CpuQuota(lambda: now_s, texts.get)
    found = []
    for periods, stopped in ((0, 0), (100, 100), (200, 110), (300, 150), (300, 150)):
        texts["/sys/fs/cgroup/cpu.stat"] = f"usage_usec 5\nnr_periods {periods}\nnr_throttled {stopped}\n"
        quota.tick()
        found.append(quota.throttled_percent)
        now_s += 10
    assert found == [None, 100, 10, 40, None]
    assert [record.levelno for record in caplog.records] == [logging.WARNING], "once in ten minutes"
    assert "stopped this member in 100 % of the periods of the last 10 s" in caplog.text
