"""The path by which a `raftkv job work` of 0.9 or older starts the supervisor of each job. The code is in jobs/work/.

Such a worker uses these files if its package is upgraded while it runs, as in an environment that machines share.
"""

import sys

from raftkv_cli.jobs.work import supervisor

sys.modules[f"{__name__}.supervisor"] = supervisor
