"""Results with real arrays and tensors. tests/contract/recipes/jobs/test_results.py has the rules."""

import json

from raftkv.jobs.worker.result_text import NOT_STORED, result_text


def test_arrays_and_tensors_are_stored_whole():
    import numpy as np
    import torch

    vector = np.linspace(0, 1, 1536, dtype=np.float32)
    others = {np.int64(3): np.True_, "loss": torch.ones((), requires_grad=True), "at": np.array([1], "datetime64[ns]")}
    stored = json.loads(result_text("a", {"vector": vector, **others})[0])
    assert np.array_equal(stored.pop("vector"), vector)
    assert stored == {"3": True, "loss": 1, "at": ["1970-01-01T00:00:00.000000001"]}


def test_a_single_value_stays_its_text(caplog):
    import numpy as np

    values = [np.float32(0.07), np.int64(3), np.datetime64("2030-01-02")]
    assert [result_text("a", value)[0] for value in values] == ["0.07", "3", "2030-01-02"]
    assert not caplog.messages


def test_the_worker_warns_of_an_array_that_json_cannot_hold(caplog):
    import numpy as np
    import torch

    values = [np.ones(1, "timedelta64[ns]"), np.ones(1, [("a", int)]), np.array([1j]), torch.ones(1).expand(10**10)]
    assert [result_text("a", value)[0] for value in values] == [NOT_STORED] * len(values)
    assert len(caplog.messages) == len(values)
