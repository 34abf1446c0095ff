"""The settings of one agent."""

from typing import NamedTuple


class Settings(NamedTuple):
    """The settings that come from torchrun's arguments and `--rdzv-conf`; see docs/reference/torch.md."""

    run_id: str
    size_min: int
    size_max: int
    address: str
    lost_after_s: float = 15.0
    """The node counts as lost after this time without a heartbeat."""
    last_call_s: float = 30.0
    """How long a round that has enough nodes waits for more."""
    join_s: float = 600.0
    """How long the node waits for a round."""
    ttl_s: float = 30.0
    """How long the keys of a run are kept after all its nodes have finished."""
    keep_s: float = 86_400.0
    """How long the keys of any other run are kept after its last agent has gone."""
    is_spare: bool = False
    """Whether the node waits for a free place if the round is full. Otherwise it is refused."""
    wants_rank_0: bool = False
    stops_when_cut_off: bool = False
    """Whether the node stops its workers as soon as the other nodes may count it as lost."""
    finish_s: float | None = None
    """The longest time for which a finished node waits for nodes that still work. None sets no limit."""
    has_default_id: bool = False
    """Whether raftkv has chosen `run_id`, because the command has named none."""
