"""The memory limit: which buffers fit it, and when memory counts as short."""

from dataclasses import fields

from raftkv.common.limits import DEFAULT_LIMITS, GIB, MIB
from raftkv.server.host.control_group import GroupMemory
from raftkv.server.host.memory_limits import MemoryCheck, with_fitting_buffers
from raftkv.wire.settings import settings_of


def test_with_much_memory_nothing_changes() -> None:
    assert with_fitting_buffers(DEFAULT_LIMITS, 4 * GIB) == DEFAULT_LIMITS


def test_buffers_fit_the_memory() -> None:
    fitting = with_fitting_buffers(DEFAULT_LIMITS, 472 * MIB)
    shared = (
        fitting.pending_writes_bytes_max + fitting.overlay_bytes_max + fitting.log_retained_bytes_max
        + fitting.http2_partial_bytes_total_max + fitting.peer_send_queue_bytes_max
    )  # fmt: skip
    assert shared < 472 * MIB
    assert settings_of(fitting) == settings_of(DEFAULT_LIMITS), "apply must decide alike on all members"


def test_a_request_fits_however_little_memory_there_is() -> None:
    fitting = with_fitting_buffers(DEFAULT_LIMITS, -MIB)  # Limits checks the relations
    for field in fields(fitting):
        if field.name.endswith("bytes_max") and getattr(fitting, field.name) < getattr(DEFAULT_LIMITS, field.name):
            assert getattr(fitting, field.name) >= fitting.request_bytes_max, field.name


def test_a_shortage_begins_near_the_limit_and_ends_with_some_distance() -> None:
    used_bytes = 0
    watch = MemoryCheck(lambda: GroupMemory(512 * MIB, 0, ""), lambda _: used_bytes)
    found = []
    for used_mib in (400, 481, 511, 470, 463, 481):
        used_bytes = used_mib * MIB
        found.append((watch.check(), watch.shortage is not None))
    assert found == [(False, False), (True, True), (False, True), (False, True), (True, False), (True, True)]
    assert watch.shortage is not None
    assert watch.shortage.message == "this member is short of memory: 31 MiB are left of 512 MiB (the memory limit)"


def test_the_next_check_reports_a_shortage_that_was_measured_in_between() -> None:
    watch = MemoryCheck(lambda: GroupMemory(64 * MIB, 0, ""), lambda _: 60 * MIB)
    watch.measure()
    assert watch.shortage is not None
    assert watch.check()
    assert not watch.check()


def test_a_shortage_ends_when_the_limit_is_raised() -> None:
    limits = GroupMemory(64 * MIB, 0, "")
    watch = MemoryCheck(lambda: limits, lambda _: 60 * MIB)
    assert watch.check() and watch.shortage is not None
    limits = None
    assert watch.check() and watch.shortage is None
    assert not watch.check()
