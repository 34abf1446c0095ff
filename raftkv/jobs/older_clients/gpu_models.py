"""Jobs and machines of version 0.4.0 that have a `gpu_model` such as 4090 as a number.

This version compares the model as a text, and never counts it. A machine of version 0.4.0 counts such a job's number
like any other amount, and accepts only an offer that does so too.
"""

from typing import Any, Mapping

from raftkv.jobs.model.resources import GPU_MODEL
from raftkv.jobs.placement.amounts import numbers_of, used_by
from raftkv.jobs.placement.records import MachineRecord, Offer


def has_number_as_model(resources: Mapping[str, Any]) -> bool:
    return not isinstance(resources.get(GPU_MODEL, ""), str)


def refuses_number_as_model(machine: MachineRecord) -> bool:
    """Whether the machine would never start a job with a number as its model, because its own model is a text."""
    return machine.jobs is None and not has_number_as_model(machine.resources)


def offer_for(machine: MachineRecord | None, offer: Offer, resources: Mapping[str, Any]) -> Offer:
    """The offer of a job with these resources, with the amounts that the machine expects."""
    if machine is None or machine.jobs is not None or not has_number_as_model(resources):
        return offer
    used = used_by(resources)
    return offer._replace(amounts={name: used.get(name, amount) for name, amount in numbers_of(resources).items()})
