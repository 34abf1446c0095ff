# Two commands matter: `make run` and `make test`. Both set up everything they need, on a bare Debian or Ubuntu too.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
PARALLEL := -n 3 --dist loadfile
# Tests of clients and of real processes wait more than they compute.
CLIENTS := -n 4 --dist worksteal
PROCESSES := -n 6 --dist loadfile
unexport PYTHONDONTWRITEBYTECODE  # otherwise every process of pytest would compile all tests again

.PHONY: help
help: ## show this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 20

# Debian and Ubuntu split venv off Python. As root it is installed; other users see the command.
$(STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import venv, ensurepip' 2>/dev/null || { \
		test "$$(id -u)" = 0 && command -v apt-get >/dev/null && \
		apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y python3 python3-venv >/dev/null; } || { \
		echo "$(PYTHON) has no venv module; on Debian and Ubuntu: apt install python3 python3-venv"; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
		echo "raftkv needs Python 3.11 or newer, $(PYTHON) is $$($(PYTHON) -V); name another: make PYTHON=python3.12 ..."; exit 1; }
	@test -x $(BIN)/pip || $(PYTHON) -m venv --clear $(VENV)
	$(BIN)/pip install --quiet --disable-pip-version-check --constraint constraints.txt -e '.[dev]'
# Plain paths: setuptools' own finder costs each start of Python 30 ms. jepsen-like is found here, never packaged.
	@printf '%s\n' '$(CURDIR)' '$(CURDIR)/cli' '$(CURDIR)/jepsen-like' | tee "$$($(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"/__editable__.raftkv-*.pth >/dev/null
	@$(BIN)/python -m compileall -q raftkv cli jepsen-like  # where Python may not write bytecode itself, every start would compile again
	@touch $@

.PHONY: setup
setup: $(STAMP) ## virtual environment with everything in it

.PHONY: versions
versions: ## constraints.txt from the newest versions of everything; run the tests before you commit it
	@head -1 constraints.txt > constraints.new
	@rm -rf $(VENV)/newest && $(PYTHON) -m venv $(VENV)/newest
	$(VENV)/newest/bin/pip install --quiet --disable-pip-version-check '.[dev]'
	@$(VENV)/newest/bin/pip freeze --exclude raftkv >> constraints.new
	@rm -rf $(VENV)/newest && mv constraints.new constraints.txt

.PHONY: wheel
wheel: $(STAMP) ## a compiled wheel in dist/, for this version of Python; needs a C compiler, takes two minutes
	@RAFTKV_COMPILE=1 $(BIN)/pip wheel --quiet --disable-pip-version-check --no-deps --no-build-isolation --wheel-dir dist .
	@echo "for $$($(BIN)/python -V): $$(ls -t dist/raftkv-*.whl | head -1)"

.PHONY: run
run: $(STAMP) ## the main job on real data: load, kill the leader, verify (KEEP=1 keeps the cluster up)
	@KEEP="$(KEEP)" $(BIN)/python examples/main_job.py

.PHONY: check
check: $(STAMP) ## in a minute: layers, types, style, unit tests, what releases offered
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports
	@$(MAKE) --no-print-directory --jobs --output-sync check-clients check-types check-members check-others

# Side by side, and each group of tests in one process: workers of xdist need as much time to collect and report quick tests as these take.
# Tests of clients have short deadlines, so the others leave the processor to them (`nice`).
QUICK := $(BIN)/pytest -q -m "not integration and not long"
MEMBERS := tests/unit/daemon tests/unit/store tests/unit/replica
.PHONY: check-types check-clients check-members check-others
check-types:
	nice $(BIN)/mypy
check-clients:
	$(QUICK) $(CLIENTS) tests/unit/client
check-members:
	nice $(QUICK) $(MEMBERS)
check-others:
	nice $(QUICK) $(addprefix --ignore=,tests/unit/client $(MEMBERS)) tests/unit tests/paper tests/scenarios tests/tidy tests/compatibility

.PHONY: test
test: $(STAMP) ## everything for CI: check, Python 3.14, simulation, properties, real processes, the console, stored data of releases, PyTorch, the compiled build
	@$(MAKE) --no-print-directory --jobs newest check
	@$(MAKE) --no-print-directory test-newest
	$(BIN)/pytest -q $(PARALLEL) -m "not long" tests/sim tests/properties tests/differential
	@$(MAKE) --no-print-directory --jobs=2 test-processes compiled
	@$(MAKE) --no-print-directory check-compiled

.PHONY: test-processes
test-processes: $(STAMP) network-tools promtool browser ## the tests of `make test` that start real processes; five minutes
	$(BIN)/pytest -q $(PROCESSES) -m "not long" tests/integration tests/jepsen tests/etcd_clients tests/monitoring tests/browser
	$(BIN)/pytest -q -m integration tests/compatibility
	@$(MAKE) --no-print-directory test-torch ONLY="not long"

TIMES ?= 20
.PHONY: steady
steady: $(STAMP) ## test-processes TIMES=20 times in a row while another program keeps every core busy; stops at a failure; three hours
	@trap 'kill $$busy' EXIT; trap 'exit 1' INT TERM; \
	for core in $$(seq $$(nproc)); do (while :; do :; done) & busy="$$busy $$!"; done; \
	for time in $$(seq $(TIMES)); do echo "$$time of $(TIMES)"; $(MAKE) --no-print-directory test-processes || exit; done

.PHONY: test-etcd-clients
test-etcd-clients: $(STAMP) network-tools ## etcdctl, client libraries and tooz against raftkv (SERVERS_UNDER_TEST=raftkv,etcd for both); ten minutes
	$(BIN)/pytest -q $(PARALLEL) -m "not patroni" tests/etcd_clients

.PHONY: test-patroni
test-patroni: $(STAMP) ## PostgreSQL under Patroni 4 with three members of raftkv as its etcd; as root PostgreSQL is installed
	@if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null && ! ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1; then \
		apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y postgresql >/dev/null; fi
	$(BIN)/pytest -q -rs -m patroni tests/etcd_clients

.PHONY: test-kubernetes
test-kubernetes: $(STAMP) ## Kubernetes' API server with three members of raftkv as its etcd; needs micromamba; two minutes
	$(BIN)/pytest -q -rs tests/kubernetes

MINUTES ?= 60
.PHONY: sim
sim: $(STAMP) ## simulated clusters from fresh seeds (MINUTES=60 FLAGS="--data --leases"); a failing seed prints the line that replays it
	$(BIN)/python -m tests.sim --minutes $(MINUTES) $(FLAGS)

.PHONY: soak
soak: $(STAMP) network-tools ## all tests that draw, from fresh seeds (MINUTES=60); a failure prints the line that replays it
	$(BIN)/python -m tests.soak --minutes $(MINUTES)

.PHONY: jepsen
jepsen: $(STAMP) network-tools ## real daemons under real faults, with a verdict (MINUTES=60 FLAGS="--nemesis partition,power --nodes 5"); docs/fault-testing.md
	$(BIN)/python jepsen-like --time $$(( $(MINUTES) * 60 )) $(FLAGS)

SEEDS ?= 1000
.PHONY: differential
differential: $(STAMP) ## the store beside a real etcd, fresh stories (SEEDS=1000); a failing one is shrunk and prints its replay
	$(BIN)/python -m tests.differential --seeds $(SEEDS)

.PHONY: differential-protocols
differential-protocols: $(STAMP) ## raftkv beside a real etcd through gRPC and JSON: stories, watch streams, users and roles (SEEDS=1000 of each)
	$(BIN)/python -m tests.differential.protocols all --seeds $(SEEDS)

.PHONY: test-compose
test-compose: $(STAMP) network-tools ## the compose cluster with a real Docker engine; says why it skips without one
	$(BIN)/pytest -q -rs -o faulthandler_timeout=900 tests/e2e

# Root gets the tools; a Docker engine is only installed and started with RAFTKV_E2E_ENGINE=1.
.PHONY: test-runbooks
test-runbooks: $(STAMP) network-tools ## the runbooks of docs/ for systemd, compose and Kubernetes, word for word; says why it skips; twenty minutes
	@if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null && ! { command -v systemd-nspawn && command -v debootstrap; } >/dev/null; then \
		apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y systemd-container debootstrap >/dev/null; fi
	$(BIN)/pytest -q -rs -o faulthandler_timeout=900 tests/systemd tests/e2e/test_runbooks.py tests/e2e/test_kubernetes_runbooks.py

# torch is a gigabyte on disk that nothing else needs: it stays beside the virtual environment's own packages.
TORCH := $(VENV)/torch
$(TORCH)/.installed: $(STAMP)
	$(BIN)/pip install --quiet --disable-pip-version-check --target $(TORCH) torch==2.13.0 numpy accelerate ipykernel
	@touch $@

# Beside torch, and with an older opentelemetry: torchft cannot be imported with 1.46. Nightly versions may be removed from PyPI.
TORCHFT := $(VENV)/torchft
INTO_TORCHFT := $(BIN)/pip install --quiet --disable-pip-version-check --upgrade --target $(TORCHFT)
$(TORCHFT)/.installed: $(STAMP)
	$(INTO_TORCHFT)/torchft --no-deps torchft==0.2.0
	-$(INTO_TORCHFT)/torchft-nightly --no-deps torchft-nightly==2026.10.26
	$(INTO_TORCHFT)/opentelemetry opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1
	@touch $@

.PHONY: test-long
test-long: $(STAMP) network-tools ## long variations of what `make test` runs, and every planted bug of the simulator; half an hour
	$(BIN)/pytest -q -o faulthandler_timeout=900 $(PARALLEL) -m long tests/unit tests/sim tests/properties tests/differential
	$(BIN)/pytest -q -o faulthandler_timeout=900 $(PARALLEL) -m "long and not patroni" tests/integration tests/jepsen tests/etcd_clients
	@$(MAKE) --no-print-directory test-torch ONLY=long

.PHONY: test-integrations
test-integrations: $(STAMP) ## Celery, filelock and OpenTelemetry in their newest releases, long tests included; ten minutes
	$(PYTHON) -m venv $(VENV)/integrations
	$(VENV)/integrations/bin/pip install --quiet --upgrade --disable-pip-version-check -e '.[dev]'
	$(VENV)/integrations/bin/pytest -q -o faulthandler_timeout=1500 $(addprefix tests/integration/test_,celery.py filelock.py opentelemetry.py)

FLIPS ?= 1000
.PHONY: test-damage
test-damage: $(STAMP) ## one bit flips at FLIPS=1000 random places of members' files, under load; as many again on all members at a time; an hour
	FLIPS=$(FLIPS) $(BIN)/pytest -q -rP -n 2 -o faulthandler_timeout=900 -m long tests/integration/test_flipped_bits.py

.PHONY: test-merges
test-merges: $(STAMP) ## the merge platform of examples/ for 26 hours of 20 seconds, while schedulers, machines and members fail; ten minutes
	$(BIN)/pytest -q -o faulthandler_timeout=900 -m long tests/integration/test_merge_platform.py

ONLY ?=
.PHONY: test-torch
test-torch: $(TORCH)/.installed $(TORCHFT)/.installed network-tools ## PyTorch on a real cluster: the store beside TCPStore, jobs of four ranks, torchrun, torchft
	PYTHONPATH=$(CURDIR)/$(TORCH) $(BIN)/pytest -q -rs -o faulthandler_timeout=600 $(PROCESSES) -m "$(ONLY)" tests/pytorch

.PHONY: test-lowest
test-lowest: $(STAMP) ## unit tests of member and client with the lowest versions that pyproject.toml allows; ten minutes
	$(PYTHON) -m venv $(VENV)/lowest
	$(BIN)/python tools/lowest_versions.py > $(VENV)/lowest/requirements.txt
	$(VENV)/lowest/bin/pip install --quiet -r $(VENV)/lowest/requirements.txt pytest pytest-asyncio hypothesis trustme h2
	cd $(CURDIR) && $(VENV)/lowest/bin/python -m pytest -q $(addprefix tests/unit/,daemon etcd http2 transport wal store wire client)

.PHONY: bench
bench: $(STAMP) ## raftkv against etcd on this machine; prints a table, takes minutes
	$(BIN)/python bench/compare.py

.PHONY: etcd-stubs
etcd-stubs: $(STAMP) ## generate the etcd messages from raftkv/etcdpb/*.proto
	$(BIN)/python -m raftkv.etcdpb.generate

# What a signal handler can interrupt, and what an annotation means, change with the interpreter. Newer ones lack wheels of some packages.
NEWEST ?= python3.14
OTHER := $(VENV)/$(notdir $(NEWEST))
.PHONY: newest test-newest
newest: $(STAMP)
	@if test -x $(OTHER)/bin/pytest || test -x $(BIN)/$(notdir $(NEWEST)); then exit; fi; rm -rf $(OTHER) $(OTHER)-conda; \
	python=$(NEWEST); $$python -V >/dev/null 2>&1 || { python=$(OTHER)-conda/bin/python; timeout 120 micromamba create --yes --quiet \
		--prefix $(CURDIR)/$(OTHER)-conda --channel conda-forge $(subst python,python=,$(notdir $(NEWEST))) >/dev/null 2>&1; }; \
	$$python -m venv $(OTHER) 2>/dev/null && $(OTHER)/bin/pip install -qq --disable-pip-version-check --constraint constraints.txt \
		-e '.[server,etcd]' pytest pytest-asyncio pytest-xdist hypothesis trustme || rm -rf $(OTHER)

test-newest: newest ## the client's tests and the main job on Python 3.14, taken from conda-forge if it is missing (NEWEST=python3.13 for another)
	@if test -x $(BIN)/$(notdir $(NEWEST)); then echo "$(NEWEST) runs all other tests, too"; exit; fi; \
	if ! test -x $(OTHER)/bin/pytest; then echo "no $(NEWEST) here or on conda-forge: only $$($(BIN)/python -V) is tested"; exit; fi; \
	set -e; echo "the client's tests and the main job on $$($(OTHER)/bin/python -VV)"; \
	$(OTHER)/bin/pytest -q $(CLIENTS) -m "not integration and not long" $(addprefix --ignore=tests/unit/client/test_,constructor_types.py opentelemetry.py) \
		-W "ignore:It looks like" tests/unit/test_shielded.py $(addprefix tests/unit/,client etcdclient recipes replica wire); \
	$(OTHER)/bin/python examples/main_job.py

# Its modules are found before those of the checkout. Built from nothing after each change, without the optimizations of C,
# which take twice as long. Without a compiler, the same tests run on the plain build.
COMPILED := $(VENV)/compiled
$(COMPILED)/.installed: $(STAMP) setup.py $(shell find raftkv cli -name '*.py')
	@rm -rf $(COMPILED) && mkdir $(COMPILED)
	@if cc --version >/dev/null 2>&1; then RAFTKV_COMPILE=1 RAFTKV_COMPILE_LEVEL=0 nice $(BIN)/pip install --quiet \
		--disable-pip-version-check --no-deps --no-build-isolation --target $(COMPILED) .; \
	else echo "no C compiler (cc) here: the tests of the compiled build run on the plain one"; fi
	@touch $@

ON_COMPILED := $(BIN)/pytest -q -o pythonpath="$(COMPILED) . jepsen-like examples"
.PHONY: compiled check-compiled test-compiled
compiled: $(COMPILED)/.installed
check-compiled test-compiled: export PYTHONPATH := $(CURDIR)/$(COMPILED)
check-compiled: compiled
	@cd / && $(CURDIR)/$(BIN)/python -c "from raftkv.daemon.build import BUILD; print('tests of the build:', BUILD)"
	$(ON_COMPILED) -n 2 -m "not integration and not long" -k "not failed_once and not hashes" \
		tests/sim/test_fixed_seeds.py tests/unit/replica/test_digests.py tests/properties/test_plain_puts.py tests/compatibility
	$(BIN)/python examples/main_job.py

test-compiled: check-compiled network-tools ## unit tests, simulator and real processes on the compiled build; ten minutes
	$(ON_COMPILED) $(PARALLEL) -m "not integration and not long" $(addprefix tests/,unit paper scenarios sim properties differential)
	$(ON_COMPILED) $(PROCESSES) -m "not long" $(addprefix tests/,integration jepsen etcd_clients compatibility)

.PHONY: blocking-client
blocking-client: $(STAMP) ## generate the blocking client from the asyncio client
	$(BIN)/python tools/generate_blocking.py

.PHONY: methods
methods: $(STAMP) ## generate docs/methods.md from the docstrings of the client
	$(BIN)/python tools/generate_methods.py

# The namespace tests need `ip` and `nft`, the disk faults `strace`, bad links `iptables`, bad clocks libfaketime. As root they are installed; without,
# those tests and faults skip and say so.
.PHONY: network-tools
network-tools:
	@if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null && ! { command -v ip && command -v nft && command -v strace && command -v iptables && ls /usr/lib/*/faketime/libfaketime.so.1; } >/dev/null 2>&1; then \
		apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y iproute2 nftables strace iptables libfaketime >/dev/null \
		|| echo "iproute2, nftables, strace, iptables or libfaketime cannot be installed: the tests that need them will be skipped"; fi

# Only the program, not the package: that would start a Prometheus. 19 MB.
.PHONY: promtool
promtool: $(STAMP)
	@if ! command -v promtool >/dev/null && ! test -x $(BIN)/promtool && [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
		apt-get -qq update && mkdir -p $(VENV)/prometheus && cd $(VENV)/prometheus && apt-get -qq download prometheus 2>/dev/null \
		&& dpkg-deb --fsys-tarfile prometheus_*.deb | tar -x ./usr/bin/promtool && mv usr/bin/promtool ../bin/ \
		|| echo "promtool cannot be installed: the tests of the alert rules will be skipped"; \
		rm -rf $(CURDIR)/$(VENV)/prometheus; fi

# The tests of the console need a browser. As root it is installed; without, they skip and say so.
.PHONY: browser
browser:
	@if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null && ! command -v chromium >/dev/null; then \
		apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y chromium >/dev/null \
		|| echo "chromium cannot be installed: the tests of the console will be skipped"; fi

# The old version is built once, in .venv/versions.
OLD ?=
.PHONY: test-upgrade
test-upgrade: $(STAMP) ## members of the last release are replaced one by one by this version, under load (OLD=COMMIT for another); two minutes
	OLD="$(OLD)" $(BIN)/pytest -q $(PARALLEL) tests/upgrade

.PHONY: clean
clean: ## remove what was built, the virtual environment included
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
