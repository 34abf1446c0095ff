"""The alert rules on recorded metrics of clusters in trouble (record.py): each alert fires in its trouble, and no other
does.
"""

import re
from pathlib import Path

import pytest

from .promtool import SCRAPE_SECONDS, expect, load, run_promtool, run_rules, run_rules_on

FIRING = {
    "rolling-restart": set(),
    "member-killed": {"MemberDown"},
    "quorum-lost": {"MemberDown", "NoLeader"},
    "all-killed": {"MemberDown", "NoLeader"},
    "members-gone": {"ClusterGone"},
    "member-not-scraped": {"MemberNotScraped"},
    "member-cut-off": {"MemberBehind"},
    "many-elections": {"ManyElections"},
    "slow-fsync": {"SlowFsync"},
    "disk-stalled": {"DiskStalled"},
    "disk-full": {"DiskNearlyFull"},
    "disks-full": {"DiskNearlyFull", "WritesRefused"},
    "quota-nearly-reached": {"QuotaNearlyReached"},
    "quota-reached": {"QuotaNearlyReached", "WritesRefused"},
    "certificate-expires": {"CertificateExpires"},
    "backups-stopped": {"BackupOld"},
    "clients-refused": {"ClientsRefused"},
    "member-busy": {"MemberBusy"},
    "member-slow": {"MemberSlow"},
    "damaged-data": {"DamageFound"},
    "second-cluster": {"MemberBehind", "Problem"},
}
"""What fires at the end of each trouble; nothing else may fire at any time."""


FIRING_NOW = 'ALERTS{alertstate="firing"}'


@pytest.mark.parametrize("trouble", FIRING)
def test_alerts_fire_in_their_trouble_and_at_no_other_time(project: Path, tmp_path: Path, trouble: str) -> None:
    recording = load(trouble)
    (begin, end), last = recording["trouble"], recording["scrapes"] - 1
    names = {f'{{alertname="Raftkv{alert}"}}': 1.0 for alert in sorted(FIRING[trouble])}
    expectations = [
        expect(FIRING_NOW, begin - 1, {}),
        expect(f"group by (alertname) ({FIRING_NOW})", end - 1, names),
        expect(FIRING_NOW, last, {}),
        expect(f"group by (alertname) (last_over_time({FIRING_NOW}[1h]))", last, names),
    ]
    run_rules(project, tmp_path, trouble, expectations)


def test_every_alert_has_its_trouble(project: Path) -> None:
    rules = (project / "deploy" / "prometheus" / "alerts.yaml").read_text()
    assert set(re.findall(r"- alert: Raftkv(\w+)", rules)) == {"LimitNearlyReached", "UsersOff", "Overloaded"}.union(
        *FIRING.values()
    )


def test_one_alert_names_a_nearly_reached_limit(project, tmp_path):
    series = {}
    for member in ("n1", "n2"):
        for name, limit in (("leases_max", 100), ("expiring_keys", 50)):
            labels = f'{{job="etcd",instance="{member}",name="{name}"}}'
            series |= {f"raftkv_limit{labels}": f"{limit}+0x80", f"raftkv_limit_used{labels}": "39+0x40 40+0x39"}
    firing, named = (
        f"count by (alertname, name) ({FIRING_NOW})",
        '{alertname="RaftkvLimitNearlyReached",name="expiring_keys"}',
    )
    run_rules_on(project, tmp_path, series, [expect(firing, 40, {}), expect(firing, 80, {named: 1})])


@pytest.mark.parametrize("last_of_n2", [0, 60])
def test_a_cluster_without_any_backup_is_reported_after_two_hours(project, tmp_path, last_of_n2):
    """A backup of one member is enough."""
    hour = 3600 // SCRAPE_SECONDS
    series = {
        f'raftkv_last_backup_timestamp_seconds{{job="etcd",instance="{name}"}}': f"{last}+0x{3 * hour}"
        for name, last in (("n1", 0), ("n2", last_of_n2))
    }
    firing = {} if last_of_n2 else {'{alertname="RaftkvBackupOld"}': 1.0}
    expectations = [expect(FIRING_NOW, 2 * hour, {}), expect(f"group by (alertname) ({FIRING_NOW})", 3 * hour, firing)]
    run_rules_on(project, tmp_path, series, expectations)


@pytest.mark.parametrize(("before", "after"), [(1, 0), (1, 1), (0, 0), (0, 1)])
def test_a_cluster_that_comes_back_without_its_users_is_reported(project, tmp_path, before, after):
    series = {
        'raftkv_auth_enabled{job="etcd",instance="old"}': f"{before}+0x20 stale",
        'raftkv_auth_enabled{job="etcd",instance="new"}': f"_x60 {after}+0x20",
    }
    firing = {'{alertname="RaftkvUsersOff"}': 1.0} if before > after else {}
    expectations = [expect(FIRING_NOW, 59, {}), expect(f"group by (alertname) ({FIRING_NOW})", 80, firing)]
    run_rules_on(project, tmp_path, series, expectations)


def test_one_alert_reports_shed_writes_until_they_stop(project, tmp_path):
    series = {f'raftkv_writes_shed_total{{job="etcd",instance="{name}"}}': "0+0x20 50+0x60" for name in ("n1", "n2")}
    firing = expect(f"count by (alertname) ({FIRING_NOW})", 30, {'{alertname="RaftkvOverloaded"}': 1})
    run_rules_on(project, tmp_path, series, [expect(FIRING_NOW, 20, {}), firing, expect(FIRING_NOW, 80, {})])


def test_one_alert_names_a_slow_member_that_answers_no_scrape(project, tmp_path):
    recording = load("member-slow")
    series = {name: values for name, values in recording["series"].items() if 'instance="n2"' not in name}
    firing, named = f"count by (member, resource) ({FIRING_NOW})", {'{member="n2",resource="cpu"}': 1}
    run_rules_on(project, tmp_path, series, [expect(firing, recording["trouble"][1] - 1, named)])


def test_the_examples_of_the_manual(project, tmp_path):
    found = re.findall(r"```(\w+)\n(.*?)```", (project / "docs/monitoring.md").read_text(), re.DOTALL)
    blocks, (plain, for_tls) = dict(found), [text for language, text in found if language == "yaml"]
    (tmp_path / "alerts.yaml").write_text((project / "deploy/prometheus/alerts.yaml").read_text())
    for name in ("ca.pem", "cert.pem", "key.pem"):
        (tmp_path / name).touch()
    for text in (plain, plain + for_tls.replace("/etc/prometheus/raftkv", str(tmp_path))):
        (tmp_path / "prometheus.yaml").write_text(text)
        run_promtool("check", "config", str(tmp_path / "prometheus.yaml"))
    messages = 'raftkv_celery_messages{prefix="celery",queue="emails",state="%s"}'
    series = {messages % "waiting": "35+0x10", messages % "held": "6+0x10"}
    run_rules_on(project, tmp_path, series, [expect(blocks["promql"], 10, {"{}": 3})])
