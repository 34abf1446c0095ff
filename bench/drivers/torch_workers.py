"""Real workers of torch that start a job: `python torch_workers.py rpc|gloo URL COUNT`.

It talks as rank_worker.py does.

They are forked from this process, which has imported torch and raftkv.torch, as a script does in its first lines.
"""

import json
import os
import sys
import time
import warnings
from pathlib import Path

import torch.distributed as dist
from torch.distributed import rpc

sys.path.append(str(Path(__file__).resolve().parents[2]))  # last, so that an installed raftkv is measured

import raftkv.torch  # noqa: F401 -- registers raftkv://


def start(what: str, url: str, rank: int, count: int) -> None:
    if what == "rpc":
        options = rpc.TensorPipeRpcBackendOptions(init_method=url)
        rpc.init_rpc(f"worker{rank}", rank=rank, world_size=count, rpc_backend_options=options)
    else:
        dist.init_process_group("gloo", init_method=url, rank=rank, world_size=count)


def main(what: str, url: str, count: int) -> None:
    warnings.simplefilter("ignore")  # init_rpc warns of its own calls
    go, tell_go = os.pipe()
    end, tell_end = os.pipe()
    done, tell_done = os.pipe()
    for rank in range(count):
        if os.fork() == 0:
            os.close(tell_go)
            os.close(tell_end)
            os.read(go, 1)
            began_s = time.process_time()
            start(what, url, rank, count)
            os.write(tell_done, b"%f\n" % (time.process_time() - began_s))
            os.close(tell_done)
            os.read(end, 1)  # the others may still need this one
            os._exit(0)
    os.close(tell_done)
    print("ready", flush=True)
    sys.stdin.readline()
    os.close(tell_go)
    with open(done) as lines:
        cpu_seconds = [float(line) for line in lines]
    assert len(cpu_seconds) == count, "all workers have started"
    print(json.dumps({"cpu_seconds": sum(cpu_seconds)}), flush=True)
    sys.stdin.readline()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
