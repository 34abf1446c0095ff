"""The options of --rdzv-conf are used, refused or named."""

import re
from pathlib import Path

import pytest

from raftkv.errors import ConfigError
from raftkv.rendezvous.torchrun.settings import Settings
from raftkv.torch.rdzv_conf import known_options, read_conf

BASE = Settings("job", 1, 2, "10.0.0.7")


def read(**options):
    return read_conf(options, "127.0.0.1:1", BASE)


def test_without_options_the_settings_are_the_defaults():
    conf = read(timeout=900)
    assert (conf.settings, conf.unused, conf.shares_address) == (BASE, [], True)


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


def test_unknown_options_are_named():
    assert read(cacert="ca.pem", spare=1).unused == ["cacert", "spare"]


def test_the_manual_has_each_option():
    table = (Path(__file__).parents[3] / "docs/reference/torch.md").read_text().partition("## Options of torchrun")[2]
    assert set(known_options()) <= set(re.findall(r"`(\w+)", table.partition("\n## ")[0]))
