name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        # Together, these are the parts of `make test-all`. tests/tidy/test_tiers.py checks that.
        include:
          - name: units
            parts: check-style check-types test test-slow-units test-interpreter test-simulations docs
          - name: processes
            parts: test-processes test-crowds
          - name: torch, etcd and old data
            parts: test-short-torch test-differential test-old-data
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The tests need root, and install Debian's packages: Ubuntu has chromium only as a snap.
    container:
      image: python:3.14-bookworm
      # Namespaces, firewall rules and mounts need the privileges. Without an init process, orphans stay as zombies.
      options: --privileged --init --shm-size 1g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests take earlier releases from the history.
          persist-credentials: false
      - name: Let root use the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ matrix.parts }}
