"""TLS options and variables of the command line."""

import pytest

from raftkv import Tls
from tests.contract.messages import mentions


@pytest.mark.parametrize(
    ("words", "variables", "tls"),
    [
        ([], {}, None),
        (["--endpoints", "a:1"], {}, None),
        (["--endpoints", "http://a:1"], {}, None),
        (["--endpoints", "https://a:1,https://b:2"], {}, Tls()),
        ([], {"ENDPOINTS": "https://a:1"}, Tls()),
        (["--cacert", "ca"], {}, Tls("ca")),
        ([], {"CACERT": "ca", "CERT": "c", "KEY": "k"}, Tls("ca", "c", "k")),
        (["--cacert", "mine"], {"CACERT": "ca"}, Tls("mine")),
        (["--cert", "c", "--key", "k"], {"CACERT": ""}, Tls(None, "c", "k")),
        (["--insecure-skip-tls-verify"], {}, Tls(verify=False)),
        ([], {"INSECURE_SKIP_TLS_VERIFY": "true"}, Tls(verify=False)),
    ],
)
def test_options_and_variables_give_the_tls_settings(cli, recording_cluster, monkeypatch, words, variables, tls):
    for name, value in variables.items():
        monkeypatch.setenv(f"RAFTKV_{name}", value)
    assert cli(*words, "put", "k", "v").code == 0
    assert recording_cluster.options("tls") == [(tls,)]
    assert "://" not in recording_cluster.opened[0]["endpoints"]


@pytest.mark.parametrize(
    ("words", "facts"),
    [
        (["--cert", "c"], ["--cert", "--key"]),
        (["--endpoints", "https://a:1,b:2"], ["https", "all"]),
        (["--endpoints", "ftp://a:1"], ["https://HOST:PORT"]),
    ],
)
def test_contradictions_are_refused(bad_usage, recording_cluster, words, facts):
    assert mentions(bad_usage(*words, "get", "k"), *facts)
    assert not recording_cluster.opened
