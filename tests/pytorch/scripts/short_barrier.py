"""torchrun with an exit barrier of 1 s instead of 300 s."""

import os

from torch.distributed.run import main

os.environ["TORCH_ELASTIC_EXIT_BARRIER_TIMEOUT"] = "1"
main()
