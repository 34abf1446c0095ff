"""The tests' own hosts: all files of one test process share a fork server, in whichever order they run."""

import os

import pytest

from raftkv_jepsen.machines.netns import NamespacesUnavailable, Network

from .programs import finish


def test_a_process_is_in_the_network_of_the_test_that_starts_it(fork, tmp_path):
    script = tmp_path / "where.py"
    script.write_text("import os; print(os.readlink('/proc/self/ns/net'))")

    def starts_here():
        return finish(fork(script)).strip() == os.readlink("/proc/thread-self/ns/net")

    try:
        network = Network(1)
    except NamespacesUnavailable as error:
        pytest.skip(f"no network namespaces: {error}")
    try:
        with network.entered():
            assert starts_here()
        assert starts_here()
    finally:
        network.close()
