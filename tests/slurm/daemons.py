"""A Slurm cluster of one node on loopback. It uses no configuration, key or service of the system."""

import os
import subprocess
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import Process, log_tail
from tests.support.waiting import wait_until

DEADLINE_S = 180
PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch", "unshare")
# Slurm listens on the address of the host name, so each daemon gets the name localhost. Its PID namespace ensures that
# no job outlives it.
ISOLATED = ("unshare", "--uts", "--pid", "--mount-proc", "--kill-child", "sh", "-c", 'hostname localhost && "$@"', "-")
CPUS = 64  # more than the machine has, so that jobs that mostly sleep run side by side
CONFIGURATION = """\
ClusterName=test
SlurmctldHost=localhost(127.0.0.1)
SlurmctldPort={controller_port}
SlurmdPort={node_port}
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
# A requeued job waits until its credential has expired, by default for two minutes.
AuthInfo=socket={folder}/munge.socket,cred_expire=10
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
MpiDefault=none
MessageTimeout=60
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=localhost NodeAddr=127.0.0.1 CPUs={cpus} RealMemory=4096
PartitionName=all Nodes=localhost Default=YES PriorityTier=2 PreemptMode=OFF
PartitionName=low Nodes=localhost PriorityTier=1 GraceTime=20
PartitionName=urgent Nodes=localhost PriorityTier=2 PreemptMode=OFF
"""


def wait_for_slurm(condition, what):
    return wait_until(condition, what, deadline_s=DEADLINE_S, interval_s=0.3)


class Slurm:
    """Runs Slurm's commands against the cluster in a folder."""

    def __init__(self, folder):
        self.variables = {"SLURM_CONF": str(folder / "slurm.conf")}

    def __call__(self, *words):
        return subprocess.check_output(words, env=os.environ | self.variables, text=True, timeout=60).split()

    def batches(self, job_id, *options):
        """The ids of the batch jobs that the dispatcher has submitted for a job of the queue `q`."""
        return self("squeue", "-h", "-o%i", f"--name=raftkv:q:{job_id}", *options)


@contextmanager
def running_slurm():
    with ExitStack() as stack:
        # The path of a Unix socket is limited to 107 bytes, which pytest's folders can exceed.
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="slurm-")))
        ports, slurm = stack.enter_context(closing(PortReservations())), Slurm(folder)

        def start(*words):
            log = folder / f"{words[0]}.log"
            stack.callback(Process([*ISOLATED, *words], log, environment=os.environ | slurm.variables).kill)
            stack.callback(lambda: print(log_tail(log)))

        folder.chmod(0o711)  # munged requires that all users can reach its socket
        text = CONFIGURATION.format(folder=folder, cpus=CPUS, controller_port=ports.take(), node_port=ports.take())
        (folder / "slurm.conf").write_text(text)
        (folder / "munge.key-file").touch(0o600)
        (folder / "munge.key-file").write_bytes(os.urandom(128))
        files = [f"--{name}={folder}/munge.{name}" for name in ("socket", "key-file", "pid-file", "seed-file")]
        start("munged", "--foreground", *files)
        wait_until((folder / "munge.socket").exists, "the socket of munged")
        for name in ("state", "spool"):
            (folder / name).mkdir()
        start("slurmctld", "-D")
        start("slurmd", "-D")
        wait_until(lambda: slurm("sinfo", "-h", "-o%T") == ["idle"], "an idle node", deadline_s=60, interval_s=0.5)
        yield slurm
