"""The GPUs of `raftkv job work`, with a shell script in the place of nvidia-smi."""

import asyncio

import pytest

from raftkv_cli.exit_codes import Failed, UsageError
from raftkv_cli.jobs.work import gpus as gpus_module
from raftkv_cli.jobs.work import hardware

CUDA, HIP = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"


def cards(*numbers, product="NVIDIA A100-SXM4-80GB", mig="Disabled", state="P0"):
    return "".join(f"echo '{number}, GPU-{number}f, {mig}, {state}, {product}'\n" for number in numbers)


FOUR = cards(0, 1, 2, 3)
BROKEN = "echo the versions mismatch; exit 18"
COMPLAINT = "echo no handle for a GPU >&2\n"
RESET = "[GPU requires reset]"
WITH_DISPLAY = cards(0, product="Quadro P400", mig="[N/A]") + cards(1, 2)
WITH_MIG = cards(0, mig="Enabled") + cards(1, product="Tesla T4")


def install(folder, script):
    (folder / "nvidia-smi").write_text(f"#!/bin/sh\n{script}\n")
    (folder / "nvidia-smi").chmod(0o755)


def found(folder, script, variables=None, given=None):
    if script:
        install(folder, script)
    return hardware.find_resources(given or {}, {"PATH": str(folder), **(variables or {})})


@pytest.mark.parametrize(
    ("script", "variables", "given", "devices", "model", "problem"),
    [
        (FOUR, {}, {}, "0,1,2,3", "a100", ""),
        (FOUR, {CUDA: "3, 1,1"}, {}, "3,1", "a100", ""),
        (FOUR, {CUDA: "1,GPU-1"}, {}, "1", "a100", ""),
        (FOUR, {CUDA: "2,-1,0"}, {}, "2", "a100", ""),
        (FOUR, {CUDA: "2,7"}, {}, "2", "a100", "GPU 7 is not offered"),
        (FOUR, {CUDA: ""}, {}, "", None, ""),
        (FOUR, {CUDA: "GPU-2,GPU-3"}, {"gpu": 1}, "GPU-2", "a100", ""),
        (FOUR, {}, {"gpu": 2, "gpu_model": "big"}, "0,1", "big", ""),
        (cards(0, product="NVIDIA GeForce RTX 4090"), {}, {}, "0", "4090", ""),
        (WITH_DISPLAY, {}, {}, "0,1,2", None, ""),
        (WITH_DISPLAY, {CUDA: "1,2"}, {}, "1,2", "a100", ""),
        (WITH_DISPLAY, {}, {"gpu": 1}, "0", "p400", ""),
        (COMPLAINT + cards(0, 2), {}, {}, "GPU-0f,GPU-2f", "a100", "GPU 1 is not offered"),
        (COMPLAINT + cards(0, 2) + "exit 15", {CUDA: "1,2"}, {}, "GPU-2f", "a100", "no handle"),
        (COMPLAINT + cards(0), {}, {}, "GPU-0f", "a100", "no handle"),
        (cards(0, state=RESET) + cards(1), {}, {"gpu": 1}, "GPU-1f", "a100", "requires reset"),
        (FOUR + "echo WARNING: old firmware; exit 14", {}, {}, "0,1,2,3", "a100", "old firmware"),
        (WITH_MIG, {}, {}, "GPU-1f", "t4", "GPU 0 is not offered: it is split by MIG"),
        (WITH_MIG, {CUDA: "MIG-a,MIG-b"}, {}, "MIG-a,MIG-b", "a100", ""),
        ("echo No devices were found; exit 6", {}, {}, "", None, ""),
        ("", {}, {}, "", None, ""),
        ("", {}, {"gpu": 3}, "0,1,2", None, ""),
        ("", {HIP: "2,3"}, {}, "2,3", None, ""),
        ("", {HIP: "2,3", CUDA: "2, 3"}, {}, "2,3", None, ""),
        ("", {HIP: "", CUDA: "1"}, {}, "1", None, ""),
        (BROKEN, {}, {"gpu": 1}, "0", None, "mismatch"),
    ],
)
def test_the_devices_that_jobs_get(tmp_path, script, variables, given, devices, model, problem):
    resources, gpus = found(tmp_path, script, variables, given)
    names = gpus.names_for_job(gpus.devices)
    assert (",".join(names), resources.get("gpu", 0), resources.get("gpu_model")) == (devices, len(names), model)
    assert problem in gpus.problem if problem else not gpus.problem


@pytest.mark.parametrize(
    ("script", "variables", "given", "error"),
    [
        (BROKEN, {}, {}, "versions mismatch"),
        (COMPLAINT, {}, {}, "no handle"),
        (COMPLAINT + "echo No devices were found; exit 6", {}, {}, "no handle"),
        (FOUR, {}, {"gpu": 8}, "nvidia-smi shows only 4"),
        (FOUR, {CUDA: "1"}, {"gpu": 2}, "CUDA_VISIBLE_DEVICES shows only 1"),
        (WITH_MIG, {}, {"gpu": 2}, "split by MIG"),
        ("", {HIP: "2,3", CUDA: "0,1"}, {}, "name different GPUs"),
        ("", {}, {"gpu": "a100"}, "gpu_model=a100"),
        ("", {}, {"gpu": 0.5}, "whole number"),
    ],
)
def test_devices_are_not_guessed(tmp_path, script, variables, given, error):
    with pytest.raises((Failed, UsageError), match=error):
        found(tmp_path, script, variables, given)


def test_a_gpu_is_known_by_each_of_its_names(tmp_path):
    assert found(tmp_path, "", {CUDA: "0"})[1].uuids == {}
    assert found(tmp_path, FOUR, {CUDA: "1,GPU-2,GPU-no"})[1].uuids == {"GPU-1f": "1", "GPU-2f": "GPU-2"}


@pytest.mark.parametrize(
    ("later", "lost"),
    [
        (COMPLAINT + cards(0, 2), "1"),
        (cards(0, 2).replace("'2,", "'1,"), "1"),
        (cards(0, 2) + cards(1, state=RESET), "1"),
        (cards(0, 2) + cards(1, mig="Enabled"), "1"),
        (BROKEN, "0,1,2"),
        ("exec /bin/sleep 60", "0,1,2"),
    ],
)
def test_a_gpu_that_is_lost_later_is_reported_once_and_may_come_back(tmp_path, monkeypatch, later, lost):
    gpus, changes = found(tmp_path, cards(0, 1, 2))[1], []

    async def check(script):
        install(tmp_path, script)
        with monkeypatch.context() as patch:
            if "sleep" in script:
                patch.setattr(gpus_module, "NVIDIA_SMI_SECONDS", 0.05)
            await asyncio.gather(*(gpus.check(lambda: changes.append(gpus.problem)) for _ in range(3)))
        return ",".join(gpus.lost), gpus.names_for_job(["2"])

    async def scenario():
        assert await check(later) == (lost, ["GPU-2f"])
        assert await check(cards(0, 1, 2)) == ("", ["2"])

    asyncio.run(scenario())
    assert [change.partition(":")[0] for change in changes] == [f"GPU {lost} is lost", ""]


def test_the_gpus_are_checked_while_no_job_fails(tmp_path, monkeypatch):
    gpus = found(tmp_path, FOUR)[1]
    install(tmp_path, cards(0, 1, 2))
    monkeypatch.setattr(gpus_module, "CHECK_SECONDS", 0.01)

    async def scenario():
        changed = asyncio.Event()
        checking = asyncio.create_task(gpus.keep_checking(changed.set))
        await asyncio.wait_for(changed.wait(), 30)
        checking.cancel()

    asyncio.run(scenario())
    assert [*gpus.lost] == ["3"]
