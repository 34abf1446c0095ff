"""The samples of a job's GPUs, from a stand-in that prints what the documentation of nvidia-smi describes."""

import asyncio

import pytest

from raftkv_cli.jobs.work import gpu_meter, gpus
from raftkv_cli.jobs.work.gpu_meter import GpuMeter, GpuSamples, Reading
from tests.support.waiting import eventually

NAMES = {"GPU-a": "0", "GPU-b": "1", "GPU-c": "2", "MIG-d": "MIG-d"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo GPU-a, 80, 1024; echo GPU-b, 20, 40960; echo GPU-c, 100, 81000", {"gpu_busy": 0.5, "gpu_mem_gb": 40}),
        (r"printf 'GPU-a, 0, 0\r\nGPU-b, 0, 0\r\n'", {"gpu_busy": 0, "gpu_mem_gb": 0}),
        ("echo GPU-a, 10, [N/A]; echo GPU-b, 30, [N/A]", {"gpu_busy": 0.2}),
        (
            "echo GPU-a, 9, 0; echo GPU-b, 9, 0; echo Unable to determine GPU2; exit 15",
            {"gpu_busy": 0.09, "gpu_mem_gb": 0},
        ),
        ("echo GPU-a, 80, 1024; echo GPU-b, [N/A], 512", {}),
        ("echo GPU-a, 80, 1024", {}),
        (r"printf '\377\n'; exit 9", {}),
        ("exec /bin/sleep 60", {}),
        (None, {}),
    ],
)
async def test_an_answer_counts_only_if_it_has_all_devices_of_the_job(tmp_path, monkeypatch, script, expected):
    monkeypatch.setattr(gpu_meter, "PAUSE_SECONDS", 0.01)
    if script:
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "nvidia-smi").chmod(0o755)
    if "sleep" in str(script):
        monkeypatch.setattr(gpus, "NVIDIA_SMI_SECONDS", 0.05)
    meter, added = GpuMeter(NAMES, {"PATH": str(tmp_path)}), []
    sampling = asyncio.create_task(meter.keep_sampling())
    with meter.sampling(["0", "1"]) as samples, meter.sampling(["MIG-d"]) as instance, meter.sampling([]) as none:
        add = samples.add
        samples.add = lambda readings: added.append(add(readings))
        await eventually(lambda: len(added) >= 5)
        assert (samples.result(), instance.result(), none.result()) == (expected, {}, {})
    assert not sampling.done()
    sampling.cancel()
    await asyncio.gather(sampling, return_exceptions=True)


def test_samples_have_to_cover_half_of_the_attempt(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(gpu_meter, "monotonic", lambda: now[0])
    samples = GpuSamples(["GPU-a"])

    def sample(seconds, busy):
        now[0] += seconds
        samples.add({} if busy is None else {"GPU-a": Reading(busy, None)})
        return samples.result()

    assert [sample(5, 1.0), sample(5, 1.0), sample(10, 0.0)] == [{}, {}, {"gpu_busy": 0.5}]
    assert sample(15, None) == {"gpu_busy": 0.5}
    assert sample(65, None) == sample(3600, 0.0) == {}
