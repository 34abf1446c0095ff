"""The options of --rdzv-conf are used or refused. A run without an id meets no other."""

import re
from pathlib import Path

import pytest

from raftkv.errors import ConfigError
from raftkv.rendezvous.torchrun.settings import Settings
from raftkv.torch.rdzv_conf import known_options, read_conf

BASE = Settings("job", 1, 2, "10.0.0.7")


JOB = {"RAFTKV_JOB_QUEUE": "speech/train", "RAFTKV_JOB_ID": "lr/0.1", "RAFTKV_JOB_START": "1700"}


def read(endpoints="10.0.0.1:1", base=BASE, **options):
    return read_conf(options, endpoints, base)


def test_without_options_the_settings_are_the_defaults():
    conf = read(timeout=900)
    assert (conf.settings, conf.unused, conf.needs_key, conf.own_key) == (BASE, [], False, "")


def test_options_become_settings():
    conf = read(keep_alive_interval=2, last_call_timeout=0, keep="60", spares="true", stop_when_cut_off=1, tls=0)
    assert conf.settings == BASE._replace(
        lost_after_s=6, last_call_s=0, keep_s=60, is_spare=True, stops_when_cut_off=True
    )
    assert "tls" not in conf.client
    assert read(finish_timeout=900).settings.finish_s == 900


@pytest.mark.parametrize(("value", "is_chosen"), [("1", True), ("no", False), ("10.0.0.7", True), ("10.0.0.8", False)])
def test_rank_0_is_this_node_or_the_one_of_a_name(value, is_chosen):
    assert read(rank0=value).settings.wants_rank_0 == is_chosen


@pytest.mark.parametrize(
    "option", ["ttl=30s", "join_timeout=-1", "spares=2", "finish_timeout=0", "keep=5", "master=any", "tls=maybe"]
)
def test_a_wrong_value_is_refused_with_the_name_of_its_option(option):
    name, value = option.split("=")
    with pytest.raises(ConfigError, match=f"--rdzv-conf: {name} must be"):
        read(**{name: value})


@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("stop_when_cutoff=1", "write stop_when_cut_off instead"),
        ("spare=1", "write spares instead"),
        ("cluster-name=a", "write cluster_name instead"),
        ("cacert=ca.pem", "write ca_file instead"),
        ("protocol=https", "write tls=1 instead"),
        ("etcd_prefix=/team", "--rdzv-id"),
        ("zzz=1", "the options are ttl, "),
        ("password=secret", "password needs a user"),
        ("master=loopback", "Leave it out"),
    ],
)
def test_an_option_that_would_be_dropped_is_refused(option, advice):
    name, value = option.split("=")
    with pytest.raises(ConfigError, match=advice):
        read(**{name: value})


def test_harmless_options_of_other_backends_are_only_named():
    assert read(is_host=1, read_timeout=60, protocol="http", timeout=900).unused == ["is_host", "read_timeout"]


def test_a_single_node_may_ask_for_loopback():
    assert read(base=BASE._replace(size_max=1), master="loopback", user="ann").needs_key


@pytest.mark.parametrize(
    ("endpoints", "options", "needs_key"),
    [
        ("a:2379,b", {}, False),
        ("etcd://a:2379", {}, False),
        ("a:2379", {"user": "ann", "password": "secret"}, True),
        ("a:2379", {"tls": 1}, True),
        ("https://a:2379", {}, True),
        ("etcds://a:2379", {}, True),
        ("127.0.0.1:2379,127.0.0.1:2381", {}, True),
        ("etcd://localhost:2379", {}, True),
        ("[::1]:2379", {}, True),
        ("a:2379", {"user": "ann", "master": "rank0"}, False),
    ],
)
def test_the_listener_is_as_closed_as_the_cluster(endpoints, options, needs_key):
    assert read(endpoints, **options).needs_key == needs_key


@pytest.mark.parametrize(("name", "value"), [("PSK", "short"), ("PSK_FILE", "key"), ("CERT", "cert.pem")])
def test_variables_with_which_ranks_could_not_connect_are_refused(monkeypatch, name, value):
    monkeypatch.setenv(f"TORCH_TCPSTORE_TLS_{name}", value)
    with pytest.raises(ConfigError, match=f"TORCH_TCPSTORE_TLS_{name}"):
        read()


def default_id(monkeypatch, variables, nodes, **options):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return read(base=BASE._replace(run_id="none", size_max=nodes), **options).settings.run_id


@pytest.mark.parametrize(("nodes", "options"), [(2, {}), (1, {"spares": 1})])
def test_nodes_that_have_to_meet_need_an_id_or_a_job(monkeypatch, nodes, options):
    with pytest.raises(ConfigError, match="--rdzv-id=NAME"):
        default_id(monkeypatch, {}, nodes, **options)
    assert default_id(monkeypatch, JOB, nodes, **options) == "speech_train_lr_0.1-1700"


@pytest.mark.parametrize("name", JOB)
def test_another_job_or_start_has_another_id(monkeypatch, name):
    assert default_id(monkeypatch, JOB, 2) != default_id(monkeypatch, JOB | {name: "2"}, 2)


@pytest.mark.parametrize(("variables", "start"), [({}, "run-"), (JOB, "speech_")])
def test_each_single_node_has_an_id_of_its_own(monkeypatch, variables, start):
    first, second = (default_id(monkeypatch, variables, 1) for _ in range(2))
    assert first != second and first.startswith(start)


def test_the_manual_has_each_option():
    table = (Path(__file__).parents[3] / "docs/reference/torch.md").read_text().partition("## Options of torchrun")[2]
    assert set(known_options()) <= set(re.findall(r"`(\w+)", table.partition("\n## ")[0]))
