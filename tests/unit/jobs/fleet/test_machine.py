"""Which jobs the machines of a queue start, and where."""

import asyncio
import re

import pytest

from raftkv import InvalidRequest, PoolNotFound
from raftkv.errors import JobState, NotAcquired
from raftkv.jobs.fleet.lingering_offers import KEPT_S
from raftkv.jobs.fleet.machine import Machine
from raftkv.jobs.model.resources import RUNS_COMMANDS
from raftkv.jobs.placement.records import read_machines
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM
from tests.unit.client.recipes.faults import FAULTS, TTL_S, at_each_request
from tests.unit.jobs.fleet.simulated import live

from .machines import GPUS, job, with_machines
from .simulated import Site, in_virtual_time, use_virtual_ports


@in_virtual_time
async def test_a_machine_runs_as_many_jobs_as_fit_on_their_own_devices(site):
    await site.jobs.submit_all([job("a", 10, gpu=4), job("b", gpu=2.5), job("c", gpu=1), job("d", gpu=4)])
    await with_machines(site, "m", devices=list("stuvwxyz"))
    assert {run.id: "".join(run.started.devices) for run in site.running} == {"a": "stuv", "b": "wxy", "c": "z"}
    await asyncio.sleep(10)
    assert {run.id: "".join(run.started.devices) for run in site.running} == {"d": "stuv", "b": "wxy", "c": "z"}
    done = await site.jobs.show("a")
    assert done.state == "succeeded"
    assert done.history[-2]["amounts"] == {"gpu": 4}


@in_virtual_time
async def test_a_lost_device_is_neither_offered_nor_handed_out_until_it_is_back(site):
    await with_machines(site, "m", resources={"gpu": 3})
    await site.jobs.submit_all([job("holder", 10, gpu=1)])
    await asyncio.sleep(1)
    machine = site.machines["m"][0]
    machine.set_lost_devices(["0", "1"], "two are lost")
    await asyncio.sleep(1)
    (record,) = (await read_machines(site.kv, b"q/")).values()
    assert (record.resources["gpu"], record.free["gpu"], record.problem) == (1, 1, "two are lost")
    assert record.is_busy
    await site.jobs.submit_all([job("large", gpu=2), job("a", 20, gpu=1), job("b", gpu=1)])
    await asyncio.sleep(15)
    assert {run.id: run.started.devices for run in site.running} == {"a": ["2"]}
    assert await site.jobs.explain("large") == "No worker has what it needs: gpu=2."
    machine.set_lost_devices([])
    await asyncio.sleep(10)
    assert site.places() == {"large": "m", "b": "m"}
    assert sorted(device for run in site.running for device in run.started.devices) == ["0", "1", "2"]


@pytest.mark.parametrize("deleted", ["q/raftkv.fleet/m/", "q/v/", "q/"])
def test_workers_whose_records_were_deleted_write_them_again(monkeypatch, deleted):
    async def scenario(site):
        await with_machines(site, "m")
        in_python = asyncio.create_task(site.world.connect().jobs("q", worker="p:1").claim(100))
        await asyncio.sleep(1)
        assert await site.kv.delete_prefix(deleted)
        await asyncio.sleep(45)
        assert [worker.name for worker in await site.jobs.workers()] == ["m:1", "p:1"]
        await site.jobs.submit_all([job("a", gpu=1)])
        await site.until(lambda: site.places() == {"a": "m"}, 3)
        in_python.cancel()
        await asyncio.gather(in_python, return_exceptions=True)

    live(monkeypatch, scenario)


@in_virtual_time
async def test_a_job_without_numbers_takes_a_core_and_texts_are_matched(site):
    await with_machines(site, "a", resources={"cpu": 2, "model": "a100"})
    await site.jobs.submit_all([job("other", model="h100"), job("1", model="a100"), job("2"), job("3")])
    await asyncio.sleep(1)
    assert site.places() == {"1": "a", "2": "a"}


@in_virtual_time
async def test_jobs_without_gpus_leave_the_gpu_machines_while_they_can(site):
    await with_machines(site, "a-gpu")
    await with_machines(site, "b-cpu", resources={"cpu": 2})
    await site.jobs.submit_all([job(name) for name in "123"])
    await asyncio.sleep(1)
    assert site.places() == {"1": "b-cpu", "2": "b-cpu", "3": "a-gpu"}


@in_virtual_time
async def test_small_jobs_fill_a_machine_before_they_begin_the_next(site):
    await with_machines(site, "a", "b", "c")
    for number in range(9):
        await site.jobs.submit_all([job(str(number), gpu=1)])
        await asyncio.sleep(0.5)
    assert sorted(site.places().values()) == ["a"] * 8 + ["b"]


@pytest.mark.parametrize("queue", ["q", "other"])
def test_a_large_job_does_not_starve(monkeypatch, queue):
    @in_virtual_time
    async def scenario(site):
        await with_machines(site, "a", "b", queues=["q", "other"])
        await site.jobs.submit_all([job(f"first-{n}", 5 + n % 8 + n // 8 / 2, gpu=1) for n in range(16)])
        await asyncio.sleep(2)
        await site.kv.jobs(queue).submit_all([job("large", gpu=8)])
        await site.jobs.submit_all([job(f"later-{n}", 5 + n % 7, gpu=1) for n in range(100)])
        await site.until(lambda: "large" in site.places(), 20)
        assert any(run.id.startswith("later") for run in site.runs), "the other machine was not kept idle"

    scenario(monkeypatch)


@in_virtual_time
async def test_priorities_hold_across_the_queues_of_a_machine(site):
    await with_machines(site, "a", queues=["q", "other"], resources={"gpu": 1})
    await site.jobs.submit_all([job("first", 5, gpu=1), job("low", 1, gpu=1)])
    await asyncio.sleep(1)
    await site.kv.jobs("other").submit_all([job(f"high-{n}", 1, gpu=1, priority=1) for n in range(3)])
    await site.until(lambda: len(site.runs) == 5)
    assert [run.id for run in site.runs] == ["first", "high-0", "high-1", "high-2", "low"]


@in_virtual_time
async def test_room_is_kept_for_a_moment_after_an_offer_has_left(site):
    await with_machines(site, "a", "b")
    await site.jobs.submit_all([job("first", gpu=4)])
    await site.until(lambda: site.places() == {"first": "a"})
    await site.jobs.submit_all([job("gang", gpu=8, workers=2), job("later", gpu=1)])
    await asyncio.sleep(1)
    for drained_s, started in (KEPT_S / 2, ["first"]), (2 * KEPT_S, ["first", "later"]):
        await site.jobs.drain("b")
        await asyncio.sleep(drained_s)
        await site.jobs.reinstate("b")
        await asyncio.sleep(5)
        assert [run.id for run in site.runs] == started


@in_virtual_time
async def test_a_job_for_several_machines_gets_ranks_and_addresses(site):
    await with_machines(site, "a", "b", "c")
    await site.jobs.submit_all([job("x", 5, gpu=8, workers=3)])
    await site.until(lambda: len(site.running) == 3)
    runs = sorted(site.running, key=lambda run: run.started.claim.rank)
    assert [run.started.claim.rank for run in runs] == [0, 1, 2]
    assert all(run.started.addresses == [f"at-{each.machine}" for each in runs] for run in runs)
    assert len({run.started.port for run in runs}) == 1
    assert (await site.jobs.wait("x")).state == "succeeded"
    await asyncio.sleep(1)
    assert await site.kv.get_prefix("q/raftkv.fleet/r/") == []


@in_virtual_time
async def test_jobs_for_several_machines_in_two_queues_do_not_wait_for_each_other(site):
    await with_machines(site, "a", "b", "c", queues=["q", "other"])
    await site.jobs.submit_all([job(f"small-{n}", 3 + 4 * n, gpu=8) for n in range(3)])
    await asyncio.sleep(1)
    for number in range(4):
        for queue in ("q", "other"):
            await site.kv.jobs(queue).submit_all([job(f"{queue}-{number}", 2, gpu=8, workers=3, priority=number)])
            await asyncio.sleep(1)
    await site.until(lambda: len(site.runs) == 3 + 8 * 3 and not site.running)


@in_virtual_time
async def test_a_failed_job_goes_to_another_machine(site):
    await with_machines(site, "a", "b", "c")
    await site.jobs.submit("fail", job_id="x")
    assert (await site.jobs.wait("x")).state == "failed"
    assert sorted(run.machine for run in site.runs) == ["a", "b", "c"]


@in_virtual_time
async def test_jobs_wait_for_the_healthy_machine_among_many_broken_ones(site):
    await with_machines(site, "good")
    await site.jobs.submit_all([job("long", 100, gpu=8)])
    site.broken = {*"abcd"}
    await with_machines(site, *site.broken)
    await site.jobs.submit_all([job(str(number), 1, gpu=8) for number in range(6)])
    await asyncio.sleep(5)
    assert len(await site.jobs.list(state="queued")) == 6
    assert re.fullmatch(
        r"It is the next one on good, .* it does not go back to .* it avoids .*, where the latest jobs have .*",
        await site.jobs.explain("0"),
    )
    await asyncio.sleep(105)
    assert {each.state for each in await site.jobs.list()} == {"succeeded"}


@pytest.mark.parametrize("end", ["success", "reinstate", "retry"])
def test_a_sweep_of_long_jobs_avoids_a_broken_machine_until_it_is_repaired(monkeypatch, end):
    @in_virtual_time
    async def scenario(site):
        site.broken = {"a"}
        await with_machines(site, "a", "b")
        await site.jobs.submit_all([job(name, gpu=8, attempts=2) for name in "xyz"])
        await asyncio.sleep(70)
        site.broken = set()
        assert (site.places(), len(await site.jobs.list(state="queued"))) == ({"y": "b"}, 2)
        if end == "success":
            await site.jobs.submit_all([job("new", 1, gpu=8)])
        else:
            await (site.jobs.reinstate("a") if end == "reinstate" else site.jobs.retry("x"))
        await site.until(lambda: site.places() == {"x": "a", "y": "b"}, 5)

    scenario(monkeypatch)


@in_virtual_time
async def test_a_job_for_several_machines_avoids_the_broken_one(site):
    site.broken = {"a"}
    await with_machines(site, "a", "b", "c")
    await site.jobs.submit_all([job("x", 5, gpu=8, workers=2, attempts=2)])
    done = await site.jobs.wait("x")
    assert (done.state, done.failed_on) == ("succeeded", ["a"])


@in_virtual_time
async def test_a_sweep_that_fails_everywhere_ends_and_holds_up_no_new_job(site):
    await with_machines(site, "a", "b", "c", "d")
    await site.jobs.submit_all([job(str(number), "fail", gpu=8) for number in range(8)])
    await asyncio.sleep(10)
    assert {each.state for each in await site.jobs.list()} == {"failed"}
    await site.jobs.submit_all([job(f"new{number}", 2, gpu=8) for number in range(4)])
    await site.until(lambda: len(site.running) == 4, 1)
    await asyncio.sleep(3)
    assert [(each.failures, each.is_set_aside) for each in await site.jobs.workers()] == [(0, False)] * 4


@in_virtual_time
async def test_a_paused_queue_and_a_drained_machine_start_nothing(site):
    await with_machines(site, "a", "b")
    await site.jobs.drain("a")
    await site.jobs.pause()
    await site.jobs.submit_all([job("1", gpu=8), job("2", gpu=8)])
    await asyncio.sleep(5)
    assert not site.runs
    await site.jobs.resume()
    await asyncio.sleep(1)
    assert site.places() == {"1": "b"}
    assert await site.jobs.explain("2") == "It is the next one on b, and starts when gpu=8 is free there."
    await site.jobs.reinstate("a")
    await asyncio.sleep(1)
    assert site.places() == {"1": "b", "2": "a"}


@in_virtual_time
async def test_a_cancelled_job_is_interrupted_and_its_room_is_used_again(site):
    await with_machines(site, "a")
    await site.jobs.submit_all([job("1", gpu=8), job("2", gpu=8), job("3", gpu=8)])
    await asyncio.sleep(2)
    await site.jobs.prioritize("3", 5)
    await site.jobs.cancel("1")
    await site.until(lambda: site.places() == {"3": "a"}, 2)
    assert site.runs[0].interruption.is_lost


@in_virtual_time
async def test_jobs_are_placed_and_run_again_after_the_placer_has_failed(site):
    await with_machines(site, "a", ttl=30)
    await with_machines(site, "b", "c", ttl=30)
    await site.jobs.submit_all([job("1", gpu=8)])
    await site.until(lambda: site.places() == {"1": "a"})
    await site.kill("a")
    await site.jobs.submit_all([job("2", gpu=8)])
    await site.until(lambda: "2" in site.places(), 12)
    await site.until(lambda: "1" in site.places(), 35)


@pytest.mark.parametrize("seconds", [3, 20, 140])
def test_jobs_go_on_through_an_outage(monkeypatch, seconds):
    @in_virtual_time
    async def scenario(site):
        await site.kv.pool("p").create({"gpu": 8})
        await with_machines(site, "a", pool="p")
        await site.jobs.submit_all([job("ends", 3, gpu=4), job("stays", seconds + 30, gpu=4), job("next", 1, gpu=4)])
        await site.until(lambda: len(site.running) == 2)
        site.world.cluster.disconnect()
        await asyncio.sleep(seconds)
        site.world.cluster.reconnect()
        await site.until(lambda: len(site.runs) == 3, 15)
        await site.until(lambda: not site.running, 40)
        await asyncio.sleep(1)
        assert [(one.state, one.attempt) for one in await site.jobs.list()] == [("succeeded", 1)] * 3

    scenario(monkeypatch)


@pytest.mark.parametrize("pool", ["", "p"])
def test_a_full_cluster_is_named_as_the_reason_and_ended_jobs_free_their_room(monkeypatch, pool):
    @in_virtual_time
    async def scenario(site):
        await site.kv.pool("p").create({"gpu": 8})
        await with_machines(site, "a", pool=pool)
        await site.jobs.submit_all([job("1", 5, gpu=8), job("2", gpu=8)])
        await asyncio.sleep(2)
        site.world.cluster.answer([ALARM, 0, 1, NOSPACE, True])
        await asyncio.sleep(10)
        assert (await site.jobs.show("1")).state == "succeeded"
        assert (await site.jobs.explain("2")).startswith("No job can start: ")
        assert [record.free for record in (await read_machines(site.kv, b"q/")).values()] == [GPUS]
        site.world.cluster.answer([ALARM, 0, 1, NOSPACE, False])
        await site.until(lambda: site.places() == {"2": "a"}, 5)
        await asyncio.sleep(3)
        assert await site.kv.get_prefix("q/raftkv.fleet/n/") == []

    scenario(monkeypatch)


@in_virtual_time
async def test_the_wait_for_a_drain_covers_all_queues_also_while_the_machine_stops(site):
    await with_machines(site, "a", queues=["q", "other"])
    await site.kv.jobs("other").submit("100", job_id="x")
    await site.until(lambda: site.running)
    await site.jobs.drain("a")
    with pytest.raises(JobState, match="also works on queue 'other', where it is not drained"):
        await site.jobs.wait_drained("a")
    await site.kv.jobs("other").drain("a")
    site.machines["a"][0].stop()
    await asyncio.sleep(1)
    assert not await read_machines(site.kv, b"q/")
    with pytest.raises(NotAcquired, match="job 'x'"):
        await site.jobs.wait_drained("a", 5)
    await site.jobs.wait_drained("a")
    assert not site.running


def test_a_machine_warns_at_its_start_of_queues_that_its_drain_does_not_cover(monkeypatch, caplog):
    @in_virtual_time
    async def scenario(site):
        await site.jobs.drain("a")
        await with_machines(site, "a", queues=["q", "new"])

    scenario(monkeypatch)
    assert "this machine is drained in queue 'q', but still serves queue 'new'" in caplog.text


@in_virtual_time
async def test_stop_waits_for_the_running_jobs_and_leaves_nothing_behind(site):
    await site.kv.pool("p").create({"gpu": 8})
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job("1", 5, gpu=8), job("2", gpu=8), job("3", gpu=8)])
    await site.until(lambda: site.running)
    machine, _, task = site.machines["a"]
    machine.stop()
    await task
    assert [one.state for one in await site.jobs.list()] == ["succeeded", "queued", "queued"]
    assert await site.kv.pool("p").queue() == []
    assert await site.kv.get_prefix("q/raftkv.fleet/") == []


@in_virtual_time
async def test_the_idle_timeout_counts_from_the_end_of_the_last_job(site):
    await site.jobs.submit_all([job("1", 20)])
    began = site.world.now
    await site.add("a", GPUS, idle_timeout=5)
    assert 25 <= site.world.now - began < 27


@in_virtual_time
async def test_a_short_idle_timeout_outlasts_the_election_of_a_placer(site):
    await with_machines(site, "a", resources={"cpu": 1})
    await site.kill("a")
    await site.jobs.submit_all([job("1", 1, gpu=1), job("too large", gpu=16)])
    await site.add("b", GPUS, idle_timeout=0)
    assert [run.id for run in site.runs] == ["1"]


@pytest.mark.parametrize(
    ("seconds", "idle_timeout"),
    [
        pytest.param(seconds, idle_timeout, marks=() if seconds in nearest else pytest.mark.long)
        for idle_timeout, nearest in {1: (3, 8), 30: (20, 45), 60: (59, 140)}.items()
        for seconds in (3, 8, 20, 45, 59, 140)
    ],
)
def test_an_outage_does_not_end_an_idle_machine_while_jobs_are_queued(monkeypatch, seconds, idle_timeout):
    @in_virtual_time
    async def scenario(site):
        await site.jobs.submit_all([job("first", 2, gpu=8), job("second", 1, gpu=8)])
        machine = site.add("a", GPUS, idle_timeout=idle_timeout, ttl=10)
        await site.until(lambda: site.running)
        site.world.cluster.disconnect()
        await asyncio.sleep(seconds)
        site.world.cluster.reconnect()
        await asyncio.wait_for(machine, 120)
        assert [one.state for one in await site.jobs.list()] == ["succeeded"] * 2

    scenario(monkeypatch)


@in_virtual_time
async def test_idle_machines_write_nothing(site):
    await with_machines(site, "a", "b", "c")
    await asyncio.sleep(10)
    before = (await site.kv.range(prefix="q/")).revision
    await asyncio.sleep(120)
    assert (await site.kv.range(prefix="q/")).revision == before


@in_virtual_time
async def test_a_machine_refuses_what_cannot_work(site):
    for options in ({"resources": {"gpu": 2}, "devices": ["0"]}, {"resources": {"gpu": 1.5}}, {"devices": ["0", "0"]}):
        with pytest.raises(InvalidRequest, match="devices"):
            Machine(site.kv, ["q"], **options)
    with pytest.raises(PoolNotFound):
        await Machine(site.kv, ["q"], pool="p").run(None)
    await site.kv.pool("p").create({"gpu": 8})
    await with_machines(site, "a", pool="p")
    with pytest.raises(InvalidRequest, match="a:1 works on queue 'q' with pool 'p', and this machine has no pool"):
        await Machine(site.kv, ["q"]).run(None)
    await site.jobs.submit_all([job("over the pool's capacity", gpu=9)])
    with pytest.raises(InvalidRequest, match="grant of pool 'p'"):
        await site.jobs.claim(job_id="over the pool's capacity")
    with pytest.raises(InvalidRequest, match="need a grant of pool 'p', because worker a:1 serves"):
        await site.kv.jobs("q", resources={"gpu": 9}).claim(0)
    assert [worker.name for worker in await site.jobs.workers()] == ["a:1"]


@pytest.mark.long
@pytest.mark.parametrize("fault", [fault for fault in FAULTS if not fault.cancels], ids=str)
def test_a_fault_at_each_request_of_a_machine(monkeypatch, fault):
    """The victim is the placer, runs a job alone and takes part in one for two machines."""
    use_virtual_ports(monkeypatch)

    async def scenario(world):
        site = Site(world)
        pool = site.kv.pool("p")
        await pool.create({"gpu": 16})
        await site.jobs.submit_all([job("one", 0.5, gpu=8, attempts=9), job("two", 0.5, gpu=8, workers=2, attempts=9)])
        world.victim._kv_engine.cluster_view.was_reached = True  # otherwise the machine gives up at its start
        site.add("a", GPUS, kv=world.victim, pool="p", ttl=TTL_S)
        await asyncio.sleep(0.5)
        site.add("b", GPUS, pool="p", ttl=TTL_S)
        for job_id in ("one", "two"):
            assert (await site.jobs.wait(job_id)).state == "succeeded"
        await world.settle()
        await asyncio.sleep(TTL_S if fault.ends_leases else 0)
        assert await pool.queue() == []
        assert [
            entry.key
            for part in ("raftkv.fleet/o", "raftkv.fleet/r", "c", "u")
            for entry in await site.kv.get_prefix(f"q/{part}/")
        ] == []
        await site.close()
        assert not site.doubles
        if not fault.ends_leases:
            assert [one.attempt for one in await site.jobs.list()] == [1, 1]

    assert at_each_request(monkeypatch, fault, scenario) > 30


@in_virtual_time
async def test_a_stopped_machine_costs_no_attempt_although_its_peer_fails_first(site):
    await with_machines(site, "a", "b")
    await site.jobs.submit_all([job("x", gpu=8, workers=2, attempts=2)])
    await site.until(lambda: len(site.running) == 2)
    stopped, peer = (run.started for run in site.running)
    await stopped.announce_stop()
    await asyncio.sleep(5)
    assert len(site.running) == 2, "the claims stay valid, so that the work can save its state"
    back = await peer.claim.fail("connection closed by peer")
    assert (back.state, back.attempt, back.failed_on) == ("queued", 0, [])
    await site.until(lambda: len(site.runs) == 4)
    failed = await site.runs[-1].started.claim.fail("a real failure")
    assert (failed.attempt, failed.error) == (1, "a real failure")


@in_virtual_time
async def test_a_machine_that_has_failed_is_not_called_busy(site):
    await with_machines(site, "a", resources=GPUS | RUNS_COMMANDS)
    await site.jobs.submit_all([job("running", gpu=8), job("waiting", gpu=8)])
    await site.until(lambda: site.running)
    await site.kill("a")
    await asyncio.sleep(15)
    assert await site.jobs.explain("waiting") == (
        "It is the next one, but no available worker with its resources asks for a job. Not answering: a."
    )


def test_a_machine_starts_no_job_while_the_lease_of_its_claims_is_at_risk(monkeypatch):
    async def scenario(site):
        site.add("m", {"cpu": 1})
        await asyncio.sleep(1)
        lease = await site.machines["m"][0]._queues["q"]._shared_lease.enter()
        lease.at_risk.set()
        await site.jobs.submit("100")
        await asyncio.sleep(3)
        assert not site.runs
        lease.at_risk.clear()
        await site.until(lambda: site.running)

    live(monkeypatch, scenario)
