"""A Slurm cluster on loopback. It uses no configuration, key or service of the system."""

import os
import subprocess
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import Process, log_tail
from tests.support.debian import debian
from tests.support.replay import PROJECT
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
GresTypes=gpu
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
# A requeued job waits until its credential has expired, by default for two minutes.
AuthInfo=socket={folder}/munge.socket,cred_expire=10
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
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
{nodes}
PartitionName=all Nodes=ALL Default=YES PriorityTier=2 PreemptMode=OFF
PartitionName=low Nodes=ALL PriorityTier=1 GraceTime=20
PartitionName=urgent Nodes=ALL PriorityTier=2 PreemptMode=OFF
"""
NODE = "NodeName={} NodeHostname=localhost NodeAddr=127.0.0.1 Port={} CPUs={} RealMemory=4096 Gres=gpu:4"
TRIXIE_PACKAGES = "slurmctld,slurmd,slurm-client,munge,python3,python3-msgpack,python3-webencodings,procps"
# It runs in a mount namespace of its own, so no mount outlives it.
ENTER = """root=$1; project=$2; shift 2
for path in /dev /proc /sys "${TMPDIR:-/tmp}" "$project"; do
    mkdir -p "$root$path"; mount --rbind "$path" "$root$path"
done
exec chroot "$root" env -C "$PWD" "$@"
"""


def in_debian_13():
    """The words that run a command beside Slurm 24.11."""
    root = debian(packages=TRIXIE_PACKAGES, name="debian-slurm")
    if not (root / "etc/hosts").exists():
        (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    return ("unshare", "--mount", "sh", "-ec", ENTER, "-", str(root), str(PROJECT))


def wait_for_slurm(condition, what):
    return wait_until(condition, what, deadline_s=DEADLINE_S, interval_s=0.3)


class Slurm:
    """Runs Slurm's commands against the cluster in a folder."""

    def __init__(self, folder, prefix):
        self.prefix = prefix
        self.nodes = {}
        self.variables = {"SLURM_CONF": str(folder / "slurm.conf")}

    def __call__(self, *words):
        words = [*self.prefix, *words]
        return subprocess.check_output(words, env=os.environ | self.variables, text=True, timeout=60).split()

    def batches(self, job_id, *options):
        """The ids of the batch jobs that the dispatcher has submitted for a job of the queue `q`."""
        return self("squeue", "-h", "-o%i", f"--name=raftkv:q:{job_id}", *options)


@contextmanager
def running_slurm(nodes=1, prefix=()):
    with ExitStack() as stack:
        # The path of a Unix socket is limited to 107 bytes, which pytest's folders can exceed.
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="slurm-")))
        ports, slurm = stack.enter_context(closing(PortReservations())), Slurm(folder, prefix)

        def start(*words):
            log = folder / f"{words[0]}.log"
            process = Process([*ISOLATED, *prefix, *words], log, environment=os.environ | slurm.variables)
            stack.callback(process.kill)
            stack.callback(lambda: print(log_tail(log)))
            return process

        folder.chmod(0o711)  # munged requires that all users can reach its socket
        names = [f"n{number}" for number in range(nodes)]
        lines = "\n".join(NODE.format(name, ports.take(), CPUS) for name in names)
        text = CONFIGURATION.format(folder=folder, controller_port=ports.take(), nodes=lines)
        (folder / "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-3]\n")
        for number in range(4):
            (folder / f"gpu{number}").touch()
        if prefix:
            (folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
        (folder / "slurm.conf").write_text(text)
        (folder / "munge.key-file").touch(0o600)
        (folder / "munge.key-file").write_bytes(os.urandom(128))
        files = [f"--{name}={folder}/munge.{name}" for name in ("socket", "key-file", "pid-file", "seed-file")]
        start("munged", "--foreground", *files)
        wait_until((folder / "munge.socket").exists, "the socket of munged")
        for name in ("state", *(f"spool-{name}" for name in names)):
            (folder / name).mkdir()
        start("slurmctld", "-D")
        slurm.nodes = {name: start("slurmd", "-D", "-N", name) for name in names}
        wait_until(lambda: slurm("sinfo", "-h", "-o%T") == ["idle"], "an idle node", deadline_s=60, interval_s=0.5)
        yield slurm
