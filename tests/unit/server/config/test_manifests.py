"""The files in deploy/ and docker-compose.yml: their settings are valid, and kustomize renders them."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

import raftkv
from raftkv.server.config.config import DaemonConfig, load_config
from raftkv_cli.commands.snapshot import keeping_time
from tools import helm_chart

PROJECT = Path(__file__).parents[4]
KUBERNETES = PROJECT / "deploy" / "kubernetes"


def load(environment: dict[str, str], directory: Path) -> DaemonConfig:
    return load_config({}, environment, directory=directory)


def test_the_settings_of_compose(tmp_path: Path) -> None:
    text = (PROJECT / "docker-compose.yml").read_text()
    shared = {
        name: re.sub(r"\$\{\w+:-(.*)\}", r"\1", value)
        for name, value in re.findall(r"^  (RAFTKV_\w+): (.+)$", text, re.M)
    }
    for line in re.findall(r"environment: \{<<: \*settings, (.+)\}", text):
        config = load({**shared, **dict(re.findall(r'(\w+): "?([^",]+)', line))}, tmp_path)
        assert config.initial_cluster[config.name] == config.advertise_peer
        assert config.advertise in config.join


def test_the_settings_of_the_stateful_set(tmp_path: Path) -> None:
    text = (KUBERNETES / "base" / "raftkv.yaml").read_text()
    image = dict(re.findall(r"(RAFTKV_\w+)=(\S+)", (PROJECT / "Dockerfile").read_text()))
    variables = dict(re.findall(r"name: (RAFTKV_\w+)(?:, |\s+)value: \"?([^\"}\n]+)", text))
    for name in ("raftkv-0", "raftkv-4"):
        known = {**image, "RAFTKV_NAME": name, "RAFTKV_NAMESPACE": "prod"}
        for variable, value in variables.items():  # in order, as Kubernetes expands them
            for other, expanded in known.items():
                value = value.replace(f"$({other})", expanded)
            known[variable] = value
        config = load(known, tmp_path)
        assert config.advertise == f"{name}.raftkv-peers.prod.svc:2379", "it resolves from other namespaces"
        assert config.initial_cluster.get(name, config.advertise_peer) == config.advertise_peer
        assert len(config.join) == 3


def test_the_schema_of_the_chart_has_the_current_settings() -> None:
    assert helm_chart.SCHEMA_PATH.read_text() == helm_chart.schema_text(), "run `python tools/helm_chart.py`"


def test_the_schema_of_the_chart_takes_the_ages_that_a_backup_takes() -> None:
    def fits(text: str) -> bool:
        return all(re.search(part["pattern"], text) for part in helm_chart.AGE["allOf"])

    for text in ("7d", "168", "0.5h", ".5d", "1.d", "90m", "30s", "+7d", " 7 d", "1e+06", "604_800", "007d", "1d12h"):
        assert fits(text) and keeping_time(text) > 0, text
    for text in ("week", "1w", "7D", "12h1d", "7d ", "", "d", ".", "0", "0.0d", "0e1", "-1d", "inf", "1e999", "1__0"):
        assert not fits(text), text
        with pytest.raises(ValueError, match="duration"):
            keeping_time(text)


def test_the_password_in_the_file_of_systemd_is_not_for_all_to_read() -> None:
    assert "install -D -m 0640 -g raftkv raftkv.toml" in (PROJECT / "docs" / "deployment.md").read_text()
    unit = (PROJECT / "deploy" / "raftkv.service").read_text()
    assert "Type=notify" in unit and "UMask=0077" in unit


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
@pytest.mark.parametrize("name", ["raftkv.service", "raftkv-worker.service"])
def test_systemd_knows_all_settings_of_the_unit(tmp_path: Path, name: str) -> None:
    unit = (PROJECT / "deploy" / name).read_text().replace("/opt/raftkv/bin/raftkv", shutil.which("true"))
    (tmp_path / name).write_text(unit)
    command = ["systemd-analyze", "verify", str(tmp_path / name)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed")
@pytest.mark.parametrize("folder", ["base", "example"])
def test_kustomize_renders(folder: str) -> None:
    made = subprocess.run(
        ["kubectl", "kustomize", str(KUBERNETES / folder)], check=True, capture_output=True, text=True
    )
    kinds = re.findall(r"^kind: (\w+)$", made.stdout, re.M)
    assert {"StatefulSet", "Service", "NetworkPolicy", "PodDisruptionBudget"} <= set(kinds)
    if folder == "example":
        assert {"ServiceMonitor", "CronJob"} <= set(kinds)
        assert "targetLabel: instance" in made.stdout, "alerts name the pod"
        assert made.stdout.count("scheme: HTTPS") == 3
        assert made.stdout.count(f"image: registry.example.com/raftkv:{raftkv.__version__}") == 2
        assert "storageClassName: local-ssd" in made.stdout


def test_compose_builds_its_image_once() -> None:
    """Parallel builds of one tag can collide, and the other members must not look for it in a registry."""
    shared, _, services = (PROJECT / "docker-compose.yml").read_text().partition("\nservices:\n")
    first, _, others = services.partition("\n  n2:\n")
    assert "  build:" not in shared + others and "  build:" in first
    assert others.count("\n    pull_policy: never\n") == 2


def test_compose_pull_updates_a_tag_that_is_present() -> None:
    """Compose skips that for a service with the pull_policy `never` or `missing`."""
    up_to_n2 = (PROJECT / "docker-compose.yml").read_text().partition("\n  n2:\n")[0]
    assert not re.search(r"^ +pull_policy:", up_to_n2, re.M)


def test_the_unit_of_a_worker_lets_cuda_load_its_kernel_module() -> None:
    unit = (PROJECT / "deploy" / "raftkv-worker.service").read_text()
    # With User=, these settings turn on NoNewPrivileges, under which the setuid program nvidia-modprobe fails.
    settings = r"NoNewPrivileges|DynamicUser|PrivateDevices|LockPersonality|(ProtectKernel|Restrict|SystemCall)\w+"
    assert not re.search(rf"^({settings})=", unit, re.M)
