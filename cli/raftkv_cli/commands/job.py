"""`raftkv job`: a job queue for the shell. The actions are in jobs/."""

from raftkv_cli.jobs import changes, claim, listing, logs, machines, submit, watching
from raftkv_cli.jobs.options import WORKER
from raftkv_cli.spec import Verb

VERB = Verb(
    actions={
        "submit": submit.SUBMIT,
        "list": listing.LIST,
        "show": listing.SHOW,
        "logs": logs.LOGS,
        "wait": watching.WAIT_FOR_JOBS,
        "watch": watching.WATCH,
        "cancel": changes.CANCEL,
        "retry": changes.RETRY,
        "remove": changes.REMOVE,
        "unblock": changes.UNBLOCK,
        "prioritize": changes.PRIORITIZE,
        "pause": changes.PAUSE,
        "resume": changes.RESUME,
        "work": claim.WORK,
        "workers": machines.WORKERS,
        "drain": machines.DRAIN,
        "reinstate": machines.REINSTATE,
        "claim": claim.CLAIM,
        "heartbeat": claim.HEARTBEAT,
        "complete": claim.COMPLETE,
        "fail": claim.FAIL,
        "nack": claim.NACK,
    },
    aliases={"release": "unblock"},
    options=(WORKER,),
    writes=True,
)
