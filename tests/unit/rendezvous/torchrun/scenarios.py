"""Runs scenarios of torchrun's hosts, and reads their states."""

from functools import wraps
from inspect import Parameter, signature

from tests.unit.rendezvous.torchrun.hosts import Job


def scenario(test):
    """The test is a coroutine function whose first argument is the world."""

    @wraps(test)
    def run(in_virtual_time, **arguments):
        in_virtual_time(lambda world: test(world, **arguments))

    _, *others = signature(test).parameters.values()
    run.__signature__ = signature(test).replace(
        parameters=[Parameter("in_virtual_time", Parameter.POSITIONAL_OR_KEYWORD), *others]
    )
    del run.__wrapped__
    return run


async def running(world, size, addresses, **settings):
    job = Job(world, size, **settings)
    hosts = [job.start(address) for address in addresses]
    assert await job.group_of(*hosts) == 1
    return job, *hosts


def states(run):
    return [(one.name[:1], one.state) for one in run.participants]
