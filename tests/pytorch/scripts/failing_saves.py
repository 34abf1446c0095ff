"""One of three ranks that save through `Checkpoints`. Its arguments are its rank, a folder, and a function below."""

import logging
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from itertools import product
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from raftkv.torch import Checkpoints
from raftkv.torch import checkpoints as module
from raftkv.torch.checkpoint_folder import CheckpointFolder
from tests.support.waiting import wait_until

PHASES = {
    "step": (module, "_checked"),
    "begin": (CheckpointFolder, "begin"),
    "see": (module, "_wait_until_visible"),
    "write": (sys.modules[__name__], "write_part"),
    "sync": (module, "_sync_files"),
    "mark": (CheckpointFolder, "commit"),
}
OF_RANK_0 = ("begin", "mark")


def write_part(folder):
    (folder / str(rank)).write_text("part")


def write(folder):
    write_part(folder)


def write_in_background(folder):
    return pool.submit(write, folder)


def fail(*_, **__):
    raise OSError("broken")


@contextmanager
def failing(phase, culprit, action=fail):
    with patch.object(*PHASES[phase], action) if rank == culprit else nullcontext():
        yield


def expect(*names):
    dist.barrier()
    assert sorted(os.listdir("shared")) == sorted(names)
    dist.barrier()


def each_phase_fails():
    checkpoints = Checkpoints("shared", keep=1)
    checkpoints.save(1, write)
    for phase, culprit, writer, in_place in product(PHASES, (0, 2), (write, write_in_background), (False, True)):
        if culprit == 0 or phase not in OF_RANK_0:
            step = checkpoints.last_step
            text = "broken" if rank == culprit else f"rank {culprit} could not"
            with failing(phase, culprit), pytest.raises((OSError, RuntimeError), match=text):  # noqa: PT012
                checkpoints.save(step + 1, writer, in_place=in_place)
                checkpoints.wait()
            assert checkpoints.last_step == step
            expect(f"checkpoint-{step}")
            checkpoints.save(step + 1, writer, in_place=in_place)
            dist.all_reduce(torch.ones(1))  # The training continues beside the save.
            checkpoints.wait()
            assert sorted(os.listdir(checkpoints.folder_of(step + 1))) == ["0", "1", "2", "complete"]


def ranks_disagree():
    module.VISIBLE_S = 0.5
    checkpoints = Checkpoints("shared")
    with pytest.raises(RuntimeError, match="different steps, from 1 to 3"):
        checkpoints.save(rank + 1, write)
    checkpoints.save(2, write_in_background if rank else write)
    checkpoints.wait()
    with pytest.raises(RuntimeError, match="must share" if rank == 2 else "rank 2 could not see"):
        Checkpoints("unmounted" if rank == 2 else "shared")
    with pytest.raises(RuntimeError, match="must share" if rank else "rank 1 and 1 more could not see"):
        Checkpoints(f"local-{rank}").save(1, write)

    module.VISIBLE_S = 60
    if rank == 0:  # As with the cache of NFS, this rank sees the checkpoint late.
        threading.Timer(0.3, os.symlink, ("shared", "late")).start()
    assert Checkpoints("late" if rank == 0 else "shared").last_step == 2

    module.ALONE_S = 0.1
    logging.getLogger(module.__name__).addFilter(lambda _: Path("warned").touch() or True)
    if rank:
        wait_until(Path("warned").exists, "the warning of rank 0", deadline_s=60)
    checkpoints.save(3, write)

    dist.destroy_process_group()
    with pytest.raises(RuntimeError, match="process group has changed"):
        checkpoints.save(4, write)


def a_slow_rank_outlasts_the_report():
    """It makes the folder again, as frameworks do. The program goes on, and can still save."""

    def slowly(folder):
        wait_until(Path("raised").exists, "rank 0 to give up", deadline_s=60)
        folder.mkdir(exist_ok=True)
        write(folder)

    module.REPORT_S = 0.2
    checkpoints = Checkpoints("shared")
    with pytest.raises((OSError, RuntimeError), match="another rank is lost" if rank else "broken"):
        checkpoints.save(1, slowly if rank else fail, in_place=True)
    Path("raised").touch()
    checkpoints.save(2, write, in_place=True)
    expect("checkpoint-2")


def a_write_fails_before_a_barrier():
    """Trainer and Lightning have barriers in their saves."""
    module.REPORT_S = 0.2
    Checkpoints("shared").save(1, lambda folder: fail() if rank == 0 else dist.barrier())


def a_rank_is_killed(phase, culprit):
    checkpoints = Checkpoints("shared", keep=1)
    checkpoints.save(1, write)
    with failing(phase, int(culprit), lambda *_, **__: os._exit(9)):
        checkpoints.save(2, write_in_background)
        checkpoints.wait()


rank = int(sys.argv[1])
os.chdir(sys.argv[2])
pool = ThreadPoolExecutor(1)
dist.init_process_group("gloo", init_method=Path("store").absolute().as_uri(), rank=rank, world_size=3)
globals()[sys.argv[3]](*sys.argv[4:])
