"""The manual's diagram of a job's states has exactly the transitions that the code makes.

The arrows are read from their coordinates, so the test checks what a reader sees.
"""

from contextlib import suppress
from itertools import product
from typing import NamedTuple
from xml.etree import ElementTree

from raftkv.errors import JobState
from raftkv.jobs.model.job import STATES, Job

NEW = "not yet submitted"


class Box(NamedTuple):
    """A state or, without a name, a frame around several states."""

    name: str
    x: int
    y: int
    width: int
    height: int

    def contains(self, x, y):
        return 0 <= x - self.x <= self.width and 0 <= y - self.y <= self.height

    def has_on_border(self, x, y):
        return self.contains(x, y) and (x - self.x in (0, self.width) or y - self.y in (0, self.height))


def drawn_transitions(path):
    svg = ElementTree.parse(path)
    boxes = [
        Box(group.findtext("{*}text", ""), *(int(group.find("{*}rect").get(name)) for name in Box._fields[1:]))
        for group in svg.findall("{*}g")
    ]
    states = [box for box in boxes if box.name]
    assert sorted(state.name for state in states) == sorted(STATES)

    def states_at(point):
        touched = [box for box in boxes if box.has_on_border(*map(int, point.split(",")))]
        return [state.name for box in touched for state in states if box.contains(state.x, state.y)] or [NEW]

    arrows = [arrow.get("points").split() for arrow in svg.findall("{*}polyline")]
    return {pair for points in arrows for pair in product(states_at(points[0]), states_at(points[-1]))}


def transitions_of_the_model():
    found = set()
    for state, wanted in product(STATES, STATES):
        with suppress(JobState):
            found.add((state, Job("a", "", state=state).moved(wanted, "me").state))
    for state, waits_for in product(STATES, ([], ["b"])):
        with suppress(JobState):
            found.add((state, Job("a", "", state=state).retried("me", waits_for).state))
    return found


async def transitions_of_several_steps(jobs):
    """`submit` and `fail_attempt` can store several steps of the model in one write."""
    found = set()
    for options in ({"hold": True}, {"attempts": 1}, {"attempts": 2}, {"attempts": 2, "retry_delay": 60}):
        job = await jobs.submit("x", **options)
        found.add((NEW, job.state))
        with suppress(JobState):
            found.add((job.state, (await jobs.fail_attempt(job.id, "no node", if_revision=job.revision)).state))
    return {(before, after) for before, after in found if before != after}


async def test_the_diagram_has_every_transition_and_no_other(project, kv):
    real = transitions_of_the_model() | await transitions_of_several_steps(kv.jobs("q"))
    assert drawn_transitions(project / "docs/reference/job-states.svg") == real
