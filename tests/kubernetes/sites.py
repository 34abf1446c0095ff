"""What one test of `job dispatch kubernetes` has on the rig: a namespace, a queue, a user and a folder that pods share.

The dispatcher has the Role and the template of deploy/, and only the rights of its queue in raftkv.
"""

import json
import shutil
import subprocess
from contextlib import ExitStack

import yaml

from raftkv_jepsen.machines.process import RAFTKV, raftkv_environment
from tests.kubernetes.rig.images import TRAINER
from tests.support.replay import PROJECT
from tests.support.waiting import wait_until

DEPLOY = PROJECT / "deploy/kubernetes/dispatcher"
DEADLINE_S = 240
GRACE_S = 40
HOSTNAME = "kubernetes.io/hostname"


class ThreadChild(subprocess.Popen):
    """A process that any thread can start, in the folder of its log. It is killed when that thread exits."""

    def __init__(self, words, log, environment):
        self.log_text = log.read_text
        with log.open("ab") as output:
            words = ["setpriv", "--pdeathsig", "KILL", *words]
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            super().__init__(words, env=environment, cwd=log.parent, start_new_session=True, **streams)

    def kill(self):
        super().kill()
        self.wait()


class Site(ExitStack):
    def __init__(self, rig, root, folder, name, nodes=("n0",)):
        """`root` has the variables of raftkv's administrator."""
        super().__init__()
        self.rig, self.folder, self.name = rig, folder, name
        self.login = root | {"RAFTKV_USER": name, "RAFTKV_PASSWORD": "secret", "RAFTKV_QUEUE": name}
        add_user = f"""echo secret | raftkv user add {name}; raftkv role add {name}
            raftkv role grant-permission {name} readwrite {name}/ --prefix; raftkv user grant-role {name} {name}"""
        rig.run("sh", "-ec", add_user, variables=root)
        self.kubectl("create", "namespace", name)
        self.callback(self.kubectl, "delete", "pods", "--all", "--grace-period=1", "--wait=false")
        in_pods = {**self.login, "RAFTKV_CACERT": "/tls/ca.crt"}
        literals = (f"--from-literal={key}={value}" for key, value in in_pods.items())
        self.kubectl("create", "secret", "generic", "raftkv-train", f"--from-file={root['RAFTKV_CACERT']}", *literals)
        objects = {each["kind"]: each for each in yaml.safe_load_all((DEPLOY / "dispatcher.yaml").read_text())}
        self.role = objects["Role"]
        self.apply(objects["ServiceAccount"], self.role, objects["RoleBinding"])
        self.log_in(self.kubectl("create", "token", "raftkv-dispatcher").strip())
        shutil.copy(PROJECT / "tests/support/trainer.py", folder)

        self.template = yaml.safe_load((DEPLOY / "pod.yaml").read_text())
        self.spec = self.template["spec"]
        on_nodes = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [*nodes]}]}
        required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [on_nodes]}}
        self.spec |= {"affinity": {"nodeAffinity": required}, "terminationGracePeriodSeconds": GRACE_S}
        self.container = self.spec["containers"][0]
        self.container |= {"image": TRAINER, "workingDir": str(folder)}
        self.mount(folder, hostPath={"path": str(folder)})

    def mount(self, path, **volume):
        name = f"volume-{len(self.spec['volumes'])}"
        self.spec["volumes"].append({"name": name, **volume})
        self.container["volumeMounts"].append({"name": name, "mountPath": str(path)})

    def add_sidecar(self):
        script = "echo proxying; trap exit TERM; sleep 999 & wait"
        self.spec["containers"].append({"name": "proxy", "image": TRAINER, "command": ["sh", "-c", script]})

    def log_in(self, token):
        """Writes the dispatcher's kubeconfig."""
        config = json.loads((self.rig.state / "kubeconfig").read_text())
        config["users"][0]["user"]["token"] = token
        config["contexts"][0]["context"]["namespace"] = self.name
        (self.folder / "kubeconfig.new").write_text(json.dumps(config))
        (self.folder / "kubeconfig.new").replace(self.folder / "kubeconfig")

    def kubectl(self, *words, given=""):
        return self.rig.run("kubectl", f"--namespace={self.name}", *words, given=given)

    def apply(self, *objects):
        items = [{"apiVersion": "v1", **each} for each in objects]
        self.kubectl("apply", "-f", "-", given=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))

    def pods(self):
        return json.loads(self.kubectl("get", "--raw", f"/api/v1/namespaces/{self.name}/pods"))["items"]

    def add_gpus(self, count):
        """Gives n0 a resource that no other test uses, and returns the option that names it."""
        capacity = {"status": {"capacity": {f"example.com/{self.name}": str(count)}}}
        self.kubectl("patch", "node", "n0", "--subresource=status", "-p", json.dumps(capacity))
        return f"--gpu-resource=example.com/{self.name}"

    def write_template(self):
        """As an editor on Windows saves it. Returns the variables of the dispatcher."""
        (self.folder / "pod.new").write_text(yaml.safe_dump(self.template), "utf-8-sig", newline="\r\n")
        (self.folder / "pod.new").replace(self.folder / "pod.yaml")
        return self.rig.variables | self.login | {"KUBECONFIG": f"{self.folder}/kubeconfig", "HOME": str(self.folder)}

    def dispatch(self, *options):
        words = [*self.rig.prefix, *RAFTKV, "job", "dispatch", "kubernetes", "pod.yaml", "--interval=3", *options]
        process = ThreadChild(words, self.folder / "dispatcher.log", raftkv_environment(self.write_template()))
        self.callback(process.kill)
        return process

    def ask(self, *words):
        """Runs `raftkv job`, and returns the finished process."""
        return self.rig.ask(*RAFTKV, "job", *words, variables=self.login)

    def job(self, *words):
        return self.rig.run(*RAFTKV, "job", *words, variables=self.login)

    def show(self, job_id="a"):
        return json.loads(self.job("show", "-o", "json", "--", job_id))

    def until(self, condition, interval_s=2):
        def seen():
            return (self.folder / "dispatcher.log").read_text()[-2500:] + self.job("list")

        return wait_until(condition, self.name, deadline_s=DEADLINE_S, interval_s=interval_s, seen=seen)

    def submit(self, payload="true", *options, job_id="a"):
        self.job("submit", f"--id={job_id}", *options, payload)

    def train(self, *options, arguments=""):
        """Starts the job `a`, which needs 12 s to save unless `arguments` say otherwise. Returns its pod."""
        self.submit(f"echo training; python trainer.py {arguments}; true", *options)
        self.until(self.steps, interval_s=0.5)
        return self.until(lambda: [pod for pod in self.pods() if pod["status"]["phase"] == "Running"])[0]

    def steps(self):
        return path.read_text().split() if (path := self.folder / "a.steps").exists() else []

    def waits(self, text, job_id="a"):
        self.until(lambda: text in self.show(job_id)["why"])
        assert self.show(job_id)["attempt"] == 0

    def notes(self, job_id="a"):
        return "\n".join(entry.get("note", "") for entry in self.show(job_id)["history"] if "waiting" not in entry)

    def ends(self, attempt=1, note="", job_id="a", state="succeeded"):
        self.ask("wait", f"--wait={DEADLINE_S - 10}", "--", job_id)
        job = self.show(job_id)
        assert (job["state"], job["attempt"]) == (state, attempt), (job, (self.folder / "dispatcher.log").read_text())
        self.until(lambda: note in self.notes(job_id))
        assert "overlapped" not in self.steps()
        return job
