"""torchrun with an exit barrier of 1 s. torch has no option for its 300 s."""

from functools import partialmethod

from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.run import main

LocalElasticAgent.__init__ = partialmethod(LocalElasticAgent.__init__, exit_barrier_timeout=1)
main()
