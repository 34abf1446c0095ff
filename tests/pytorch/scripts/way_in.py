"""Takes part in a run through the Python interface named in the arguments: WAY ENDPOINTS RUN."""

import sys

from raftkv.torch import Lighthouse, RaftKVStore, rendezvous

way, endpoints, run_id = sys.argv[1:]
if way == "Lighthouse":
    with Lighthouse(endpoints, run_id, 1) as lighthouse:
        print("ready:", flush=True)
        lighthouse.lost.wait()
else:
    if way == "RaftKVStore":
        store = RaftKVStore(endpoints, run_id, 0, ttl=6)
    else:
        store, _, _ = next(rendezvous(f"raftkv://{endpoints}/{run_id}?rank=0&world_size=1&ttl=6"))
    store.set("here", "")
    print("ready:", flush=True)
    store.get("never")
