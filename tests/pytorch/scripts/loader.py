"""Trains on data that workers load while the store is open.

Started by the tests: `loader.py ENDPOINTS RUN fork|spawn [TTL_S]`.

Forked workers use the store of the trainer, spawned ones open it again. They read and count for longer than the round's
lease lives without renewal.
"""

import sys
import time

import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset

from raftkv.torch import RaftKVStore

EPOCH = 8


class Scaled(Dataset):
    """Numbers, each times the factor that the trainer has put in the store."""

    def __init__(self, place, store):
        self.place, self.store = place, store

    def __len__(self):
        return EPOCH

    def __getitem__(self, number):
        if self.store is None:
            self.store = open_store(*self.place)
        factor = int(dist.PrefixStore("data", self.store).get("factor"))
        self.store.add("loaded", 1)
        return number * factor


def open_store(endpoints, run_id, ttl_s):
    return RaftKVStore(endpoints, run_id, 0, ttl=ttl_s)


def main(endpoints, run_id, method, ttl="2"):
    place = endpoints, run_id, float(ttl)
    store = open_store(*place)
    store.set("data/factor", "3")
    data = Scaled(place, store if method == "fork" else None)
    loader = DataLoader(data, num_workers=2, multiprocessing_context=method, persistent_workers=True)
    ends_at, epochs = time.monotonic() + 3 * float(ttl), 0
    while time.monotonic() < ends_at:
        assert [int(item) for item in loader] == [3 * number for number in range(EPOCH)]
        epochs += 1
        print("epoch", epochs, flush=True)
        time.sleep(0.1)  # a step of training
    del loader  # ends the workers
    store.set("trained", "1")
    assert int(store.get("loaded")) == epochs * EPOCH
    print("loaded", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
