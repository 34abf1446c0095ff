"""The settings of one agent."""

from typing import NamedTuple


class Settings(NamedTuple):
    """docs/torch.md has the options of torchrun that these come from."""

    run_id: str
    size_min: int
    size_max: int
    address: str
    lost_after_s: float = 15.0
    """After so long without a heartbeat, the node counts as lost."""
    last_call_s: float = 30.0
    """How long a round that has enough nodes waits for more."""
    join_s: float = 600.0
    """How long the node waits for a round."""
    ttl_s: float = 30.0
    """How long the keys stay of a run that all its nodes have finished."""
    keep_s: float = 86_400.0
    """How long those of any other run stay without an agent."""
    is_spare: bool = False
    """If all places are taken, the node waits for one. Otherwise it is refused."""
    wants_rank_0: bool = False
    stops_when_cut_off: bool = False
    """Its round is over as soon as the others may count it as lost."""
