# Two commands matter: `make run` and `make test`. Both set up everything they need, on a bare Debian or Ubuntu too.
# `make help` lists the targets that have a `##` comment, under the headings that begin with `##@`.
PYTHON ?= $(shell tools/choose_python.sh)
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
PIP_OPTIONS := --quiet --disable-pip-version-check
PYTEST := $(BIN)/pytest -q
LONG_PYTEST := $(PYTEST) -o faulthandler_timeout=900
PARALLEL := -n 3 --dist loadfile
# Tests of clients and of real processes wait more than they compute.
CLIENTS := -n 4 --dist worksteal
PROCESSES := -n 6 --dist loadfile
# These bound pauses and the time to recover, so they do not share the processors with five other clusters.
TIMED := tests/integration/test_planned_restarts.py tests/integration/test_recipes_faults.py tests/jepsen/test_short_mix.py \
	tests/integration/test_leases.py::test_load_does_not_starve_keep_alives
COMPUTING_CHECKS := check-members check-recipes check-others
MAKEFLAGS += --no-print-directory
unexport PYTHONDONTWRITEBYTECODE  # otherwise every process of pytest would compile all tests again

# Every target is a command, except those in $(VENV).
.PHONY: $(shell sed -nE 's/^([a-z][a-z-]*):.*/\1/p' $(MAKEFILE_LIST))

help:
	@sed -nE 's/^##@ (.*)/\n\1/p; s/^([a-z-]+):.*## /  \1\t/p' $(MAKEFILE_LIST) | tail -n +2 | expand -t 27

##@ Daily

run: $(STAMP) ## the main job on real data: load, kill the leader, verify (KEEP=1 keeps the cluster up)
	@KEEP="$(KEEP)" $(BIN)/python examples/main_job.py

setup: $(STAMP) ## the virtual environment, with everything in it

check: $(STAMP) ## layers, types, style, unit tests, and what releases offered; a minute or two
	@$(MAKE) check-style
	@$(MAKE) --jobs --output-sync check-clients check-types $(COMPUTING_CHECKS)

# What only computes runs beside what mostly waits, with a lower priority.
test: ## what CI runs: check, Python 3.14, simulator, real processes, PyTorch, the compiled build, docs
	@$(MAKE) --jobs setup check-style test-packages newest torch promtool
	@$(MAKE) --jobs test-in-foreground test-in-background
	@$(MAKE) compiled-main-job

test-processes: test-packages promtool ## the part of `test` that starts real processes
	$(PYTEST) $(PROCESSES) -m "not long" $(addprefix --deselect=,$(TIMED)) \
		$(addprefix tests/,integration jepsen etcd_clients monitoring browser)
	@$(MAKE) --jobs --output-sync test-old-data test-torch-then-timed

# What a signal handler can interrupt, and what an annotation means, change with the interpreter.
NEWEST ?= python3.14
OTHER := $(VENV)/$(notdir $(NEWEST))
test-newest: newest ## the client's tests and the main job on Python 3.14 (NEWEST=python3.13 for another)
	@if test -x $(OTHER)/bin/pytest; then $(MAKE) test-other; \
	elif test -x $(BIN)/$(notdir $(NEWEST)); then echo "$(NEWEST) runs all other tests, too"; \
	else echo "no $(NEWEST) here or on conda-forge: only $$($(BIN)/python -V) is tested"; fi

docs: $(STAMP) ## the manual as a site with search, in build/site; any warning is an error
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict
	@echo "to read it: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/site"

coverage: $(STAMP) ## which lines the tests without real processes reach, also as pages in build/coverage
	$(PYTEST) $(PARALLEL) -m "not integration and not long" --cov --cov-report=term --cov-report=html \
		$(addprefix tests/,unit paper scenarios sim properties)

clean: ## remove what was built, the virtual environment included
	rm -rf $(VENV) build dist *.egg-info .coverage .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Long

CROWDS := tests/integration/test_recipes_faults.py
MERGES := tests/integration/test_merge_platform.py
test-long: ## long variations of what `test` runs, and every planted bug; an hour
	@$(MAKE) test-long-units test-long-processes test-long-crowds test-merges test-long-torch test-newest
test-long-units: $(STAMP)
	$(LONG_PYTEST) $(PARALLEL) -m long tests/unit tests/sim tests/properties tests/differential
test-long-processes: $(STAMP) network-tools
	$(LONG_PYTEST) $(PARALLEL) -m "long and not patroni" $(addprefix --ignore=,$(CROWDS) $(MERGES)) \
		tests/integration tests/jepsen tests/etcd_clients
# Up to 600 clients in one process renew leases of two seconds. That process needs a core of its own.
test-long-crowds: $(STAMP) network-tools
	$(LONG_PYTEST) -m long $(CROWDS)
test-long-torch: network-tools
	@$(MAKE) test-torch ONLY=long

MINUTES ?= 60
sim: $(STAMP) ## simulated clusters from fresh seeds (MINUTES=60 FLAGS="--data --leases")
	$(BIN)/python -m tests.sim --minutes $(MINUTES) $(FLAGS)

soak: $(STAMP) network-tools ## all randomized tests, from fresh seeds (MINUTES=60)
	$(BIN)/python -m tests.soak --minutes $(MINUTES)

jepsen: $(STAMP) network-tools ## real members under real faults (MINUTES=60 FLAGS="--nemesis partition --nodes 5")
	$(BIN)/python jepsen-like --time $$(( $(MINUTES) * 60 )) $(FLAGS)

SEEDS ?= 1000
differential: $(STAMP) ## random requests to the store and to a real etcd (SEEDS=1000)
	$(BIN)/python -m tests.differential --seeds $(SEEDS)

differential-protocols: $(STAMP) ## the same through gRPC and JSON, with watches and users (SEEDS=1000 of each)
	$(BIN)/python -m tests.differential.protocols all --seeds $(SEEDS)

FLIPS ?= 1000
test-damage: $(STAMP) ## bits flip in the files of members under load (FLIPS=1000); an hour
	FLIPS=$(FLIPS) $(LONG_PYTEST) -raP -n 2 -m long tests/integration/test_flipped_bits.py

test-merges: $(STAMP) ## the merge platform of examples/, while schedulers, machines and members fail; ten minutes
	$(LONG_PYTEST) -m long $(MERGES)

test-week: $(STAMP) ## three teams on eight machines of `job work`, while workers, machines and members fail; ten minutes
	$(LONG_PYTEST) -raP -m long tests/integration/test_week.py

TIMES ?= 20
steady: $(STAMP) ## `test-processes` TIMES=20 times while every core is busy, until it fails; three hours
	@trap 'kill $$busy' EXIT; trap 'exit 1' INT TERM; \
	for core in $$(seq $$(nproc)); do (while :; do :; done) & busy="$$busy $$!"; done; \
	for time in $$(seq $(TIMES)); do echo "$$time of $(TIMES)"; $(MAKE) test-processes || exit; done

# torch is a gigabyte on disk that nothing else needs: it stays beside the virtual environment's own packages.
TORCH := $(VENV)/torch
TORCHFT := $(VENV)/torchft
ONLY ?=
test-torch: torch network-tools ## PyTorch on a real cluster: store, torchrun, torchft
	@$(MAKE) torch-files $(if $(findstring not,$(ONLY)),,torch-replicas)

test-integrations: $(STAMP) ## Celery, filelock, OpenTelemetry and the orchestrators in their newest releases
	$(PYTHON) -m venv $(VENV)/integrations
	$(VENV)/integrations/bin/pip install $(PIP_OPTIONS) --upgrade --upgrade-strategy eager -e '.[dev]' flower
	$(VENV)/integrations/bin/pytest -q -o faulthandler_timeout=1500 \
		tests/integration/test_celery*.py $(addprefix tests/integration/test_,filelock.py opentelemetry.py)
	@$(MAKE) test-orchestrators

# Each has an environment of its own: together they pin hundreds of packages.
test-orchestrators: $(STAMP) ## the part of `test-integrations` for Airflow, Prefect and Dagster; fifteen minutes
	for name in airflow prefect dagster; do $(PYTHON) -m venv $(VENV)/$$name && \
		$(VENV)/$$name/bin/pip install $(PIP_OPTIONS) --upgrade --upgrade-strategy eager -e ".[$$name]" || exit; done
	$(LONG_PYTEST) tests/orchestrators

test-etcd-clients: $(STAMP) network-tools ## etcdctl and etcd's libraries (SERVERS_UNDER_TEST=raftkv,etcd); ten minutes
	$(PYTEST) $(PARALLEL) -m "not patroni" tests/etcd_clients

test-patroni: $(STAMP) ## PostgreSQL under Patroni 4, with raftkv as its etcd
	@tools/install_packages.sh postgresql
	$(PYTEST) -rs -m patroni tests/etcd_clients

test-kubernetes: $(STAMP) ## Kubernetes' API server, with raftkv as its etcd, and the Helm chart; needs micromamba; four minutes
	$(PYTEST) -rs tests/kubernetes

bench-torchft: $(TORCH)/.installed $(TORCHFT)/.installed ## torchft's rate while something fails every 30 s; 20 minutes
	$(TORCH_PYTEST) -raP tests/pytorch/torchft_rate.py

bench: $(STAMP) ## raftkv against etcd on this machine; prints a table after some minutes
	$(BIN)/python bench/compare.py

bench-jobs: $(STAMP) $(VENV)/peers/.installed ## jobs beside pgqueuer and procrastinate (FLAGS=--short); ten minutes
	@tools/install_packages.sh postgresql
	$(BIN)/python bench/jobs.py --peers-python $(VENV)/peers/bin/python $(FLAGS)

bench-locks: $(STAMP) $(VENV)/peers/.installed ## locks beside etcd and ZooKeeper (FLAGS=--rounds=2); three minutes
	@tools/install_packages.sh zookeeper
	$(BIN)/python bench/locks.py --peers-python $(VENV)/peers/bin/python $(FLAGS)

# Compiled with the optimizations of C, unlike the build for the tests. BASE is compiled once.
BENCH := $(VENV)/bench
BASE ?= 4482de43
ON_BENCH := PYTHONPATH=$(CURDIR)/$(BENCH)/checkout $(BIN)/python
bench-all: bench-setup ## the main ratios, compiled, in one table (BASE=COMMIT FLAGS=--short); fifteen minutes
	$(ON_BENCH) bench/summary.py --peers-python $(VENV)/peers/bin/python --old $(BENCH)/$(BASE) $(FLAGS)

bench-setup: $(BENCH)/checkout/.installed $(BENCH)/$(BASE)/.installed $(VENV)/peers/.installed
	@tools/install_packages.sh postgresql zookeeper

bench-jobs-scale: $(STAMP) ## jobs with 1,000 and with a million kept ones (FLAGS=--kept=100000); five minutes
	$(BIN)/python bench/jobs_at_scale.py $(FLAGS)

##@ Generate

blocking-client: $(STAMP) ## the blocking client, from the asyncio client
	$(BIN)/python tools/generate_blocking.py

etcd-stubs: $(STAMP) ## etcd's messages, from the .proto files
	$(BIN)/python tools/generate_etcd_stubs.py

versions: ## constraints.txt, from the newest version of everything; run the tests before you commit it
	@head -1 constraints.txt > constraints.new
	@rm -rf $(VENV)/newest && $(PYTHON) -m venv $(VENV)/newest
	$(VENV)/newest/bin/pip install $(PIP_OPTIONS) '.[dev]'
	@$(VENV)/newest/bin/pip freeze --exclude raftkv >> constraints.new
	@rm -rf $(VENV)/newest && mv constraints.new constraints.txt

##@ Release

release-check: $(STAMP) ## every long target in turn, then a table; goes on where it was stopped (TARGETS=sim); four hours
	@$(BIN)/python tools/release_check.py $(TARGETS)

wheel: $(STAMP) ## a compiled wheel in dist/, for this version of Python; needs a C compiler; two minutes
	@RAFTKV_COMPILE=1 $(BIN)/pip wheel $(PIP_OPTIONS) --no-deps --no-build-isolation --wheel-dir dist .
	@echo "for $$($(BIN)/python -V): $$(ls -t dist/raftkv-*.whl | head -1)"

# The modules of this build are found before those of the checkout.
COMPILED := $(VENV)/compiled
ON_COMPILED := $(PYTEST) -o pythonpath="$(COMPILED) . jepsen-like examples"
compiled-units compiled-main-job test-compiled: export PYTHONPATH := $(CURDIR)/$(COMPILED)
test-compiled: check-compiled network-tools ## unit tests, simulator and real processes on the compiled build
	$(ON_COMPILED) $(PARALLEL) -m "not integration and not long" \
		$(addprefix tests/,unit paper scenarios sim properties differential)
	$(ON_COMPILED) $(PROCESSES) -m "not long" $(addprefix --deselect=,$(TIMED)) \
		$(addprefix tests/,integration jepsen etcd_clients compatibility)
	$(ON_COMPILED) -n 2 --dist loadfile -m "not long" $(TIMED)

# The old version is built once, in .venv/versions.
OLD ?=
test-upgrade: $(STAMP) ## members and clients of the last release beside this version (OLD=COMMIT for another)
	OLD="$(OLD)" $(PYTEST) $(PARALLEL) tests/upgrade

test-lowest: $(STAMP) ## unit tests and adapters with the lowest versions that pyproject.toml allows; ten minutes
	$(PYTHON) -m venv --clear $(VENV)/lowest
	$(BIN)/python tools/lowest_versions.py > $(VENV)/lowest/requirements.txt
	$(VENV)/lowest/bin/pip install --quiet -r $(VENV)/lowest/requirements.txt -e . \
		pytest pytest-asyncio hypothesis trustme h2 opentelemetry-sdk mypy
	$(VENV)/lowest/bin/python -m pytest -q -m "not long" $(addprefix tests/unit/,server wire client integrations) \
		tests/integration/test_celery*.py $(addprefix tests/integration/test_,filelock.py opentelemetry.py)

test-installs: $(STAMP) ## the last commit from a wheel, an archive and a git URL, with each extra alone; twenty minutes
	$(PYTEST) -o faulthandler_timeout=1500 tests/installs

test-compose: $(STAMP) network-tools ## the compose cluster; needs a Docker engine, or RAFTKV_E2E_ENGINE=1 as root
	$(LONG_PYTEST) tests/e2e

test-runbooks: $(STAMP) network-tools ## the runbooks for systemd, compose and Kubernetes, word for word; twenty minutes
	@tools/install_packages.sh systemd
	$(LONG_PYTEST) tests/systemd tests/e2e/test_runbooks.py tests/e2e/test_kubernetes_runbooks.py

# Parts of the targets above.

# Side by side, and each group of tests in one process: workers of xdist need as much time to collect and report quick
# tests as these take. Tests of clients have short deadlines, so the others leave the processor to them (`nice`).
QUICK := $(PYTEST) -m "not integration and not long"
UNITS := $(wildcard tests/unit/[a-z]*/ tests/unit/test_*.py)
IN_MEMORY := tests/unit/client/recipes tests/unit/client/etcd
check-style: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports
check-types:
	nice $(BIN)/mypy
check-clients:
	$(QUICK) $(CLIENTS) $(addprefix --ignore=,$(IN_MEMORY)) tests/unit/client
check-members:
	nice $(QUICK) tests/unit/server
check-recipes:
	nice $(QUICK) $(IN_MEMORY)
check-others:
	nice $(QUICK) $(filter-out tests/unit/client/ tests/unit/server/,$(UNITS)) \
		$(addprefix tests/,paper scenarios tidy compatibility)

test-in-foreground:
	@$(MAKE) --jobs --output-sync test-clients $(COMPUTING_CHECKS)
	@$(MAKE) test-processes
# The recipes run in virtual time and without signals, so only `test-long` repeats them on the newest Python.
test-clients: check-clients
	@$(MAKE) test-newest NOT_REPEATED=tests/unit/client/recipes
test-old-data:
	$(PYTEST) -m integration tests/compatibility
test-torch-then-timed:
	@$(MAKE) test-torch ONLY="not long"
	$(PYTEST) -n 2 --dist loadfile -m "not long" $(TIMED)
test-in-background:
	@nice -15 $(MAKE) --jobs=2 --output-sync test-simulator compiled-units check-types docs
test-simulator:
	$(PYTEST) -m "not long" tests/sim tests/properties tests/differential

# The tests of eight replicas keep two cores busy, and would starve the others. So they run after them.
TORCH_PYTEST := PYTHONPATH=$(CURDIR)/$(TORCH) $(PYTEST) -rfEs -o faulthandler_timeout=1500 -m "$(ONLY)"
REPLICAS := tests/pytorch/test_eight_replicas.py
SLOW_TORCH := $(addprefix tests/pytorch/test_,sequences.py outages.py)  # they begin first, so that they end with the others
torch-files:
	$(TORCH_PYTEST) $(if $(findstring not,$(ONLY)),$(PROCESSES),$(PARALLEL)) --no-loadscope-reorder \
		$(SLOW_TORCH) $(filter-out $(SLOW_TORCH) $(REPLICAS),$(sort $(wildcard tests/pytorch/test_*.py)))
torch-replicas:
	$(TORCH_PYTEST) -n 2 $(REPLICAS)

newest: $(STAMP)
	@tools/other_python.sh $(NEWEST)

test-other:
	@echo "the client's tests and the main job on $$($(OTHER)/bin/python -VV)"
	$(OTHER)/bin/pytest -q $(CLIENTS) -m "not integration and not long" -W "ignore:It looks like" \
		$(addprefix --ignore=tests/unit/client/test_,constructor_types.py opentelemetry.py) \
		$(addprefix --ignore=,tests/unit/wire/http2 $(NOT_REPEATED)) \
		$(addprefix tests/unit/,client common/test_shielded.py server/replica wire)
	$(OTHER)/bin/python examples/main_job.py

torch: $(TORCH)/.installed $(TORCHFT)/.installed

compiled: $(COMPILED)/.installed

check-compiled: compiled-units compiled-main-job
compiled-units: compiled
	@cd / && $(CURDIR)/$(BIN)/python -c "from raftkv.server.member.build import BUILD; print('tests of the build:', BUILD)"
	$(ON_COMPILED) -m "not integration and not long" tests/sim/test_fixed_seeds.py::test_three_seeds_with_everything \
		tests/unit/server/replica/test_digests.py tests/properties/test_plain_puts.py \
		tests/compatibility
compiled-main-job: compiled
	$(BIN)/python examples/main_job.py

test-packages:
	@tools/install_packages.sh network browser

network-tools:
	@tools/install_packages.sh network

browser:
	@tools/install_packages.sh browser

promtool: $(STAMP)
	@tools/install_packages.sh promtool

# Environments.

$(BIN)/pip:
	@PYTHON=$(PYTHON) tools/install_packages.sh venv
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "raftkv needs Python 3.11 or newer," \
		"$(PYTHON) is $$($(PYTHON) -V); name another: make PYTHON=python3.12 ..."; exit 1; }
	@$(PYTHON) -m venv --clear $(VENV)

$(STAMP): pyproject.toml constraints.txt | $(BIN)/pip
	$(BIN)/pip install $(PIP_OPTIONS) --constraint constraints.txt -e '.[dev]'
# Plain paths: setuptools' own finder costs each start of Python 30 ms. jepsen-like is found here, never packaged.
	@printf '%s\n' '$(CURDIR)' '$(CURDIR)/cli' '$(CURDIR)/jepsen-like' | tee >/dev/null \
		"$$($(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"/__editable__.raftkv-*.pth
# Where Python may not write bytecode itself, every start would compile again.
	@$(BIN)/python -m compileall -q raftkv cli jepsen-like
	@touch $@

# This needs only pip, so it runs beside the installation of the rest.
$(TORCH)/.unpacked: | $(BIN)/pip
	nice $(BIN)/pip install $(PIP_OPTIONS) --no-compile --target $(TORCH) torch==2.13.0 numpy accelerate ipykernel
	@touch $@

# Most of its modules are never imported, so only the others are compiled.
$(TORCH)/.installed: $(TORCH)/.unpacked $(STAMP)
	@PYTHONPATH=$(TORCH) nice $(BIN)/python -c "import torch.distributed.run"
	@touch $@

$(VENV)/peers/.installed: $(STAMP) Makefile
	$(BIN)/python -m venv $(VENV)/peers
	$(VENV)/peers/bin/pip install $(PIP_OPTIONS) pgqueuer==1.6.0 asyncpg procrastinate==3.10.0 'psycopg[binary,pool]' uvloop \
		kazoo==2.11.0
	@touch $@

COMPILE_INTO := RAFTKV_COMPILE=1 $(BIN)/pip install $(PIP_OPTIONS) --no-deps --no-build-isolation --target
$(BENCH)/checkout/.installed: $(STAMP) setup.py $(shell find raftkv cli -name '*.py')
	@rm -rf $(@D)
	$(COMPILE_INTO) $(@D) .
	@touch $@

$(BENCH)/$(BASE)/.installed: | $(STAMP)
	@rm -rf $(@D) $(@D).source && mkdir -p $(@D).source
	git archive $(BASE) | tar -x -C $(@D).source
	$(COMPILE_INTO) $(@D) $(@D).source
	@rm -rf $(@D).source && touch $@

# With an older opentelemetry: torchft cannot be imported with 1.46. Nightly versions may be removed from PyPI.
INTO_TORCHFT := $(BIN)/pip install $(PIP_OPTIONS) --upgrade --target $(TORCHFT)
$(TORCHFT)/.installed: | $(BIN)/pip
	$(INTO_TORCHFT)/torchft --no-deps torchft==0.2.0
	-$(INTO_TORCHFT)/torchft-nightly --no-deps torchft-nightly==2026.10.26
	$(INTO_TORCHFT)/opentelemetry opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1
	@touch $@

# Built from nothing after each change, without the optimizations of C, which take twice as long. Without a compiler, the
# same tests run on the plain build.
$(COMPILED)/.installed: $(STAMP) setup.py $(shell find raftkv cli -name '*.py')
	@rm -rf $(COMPILED) && mkdir $(COMPILED)
	@if cc --version >/dev/null 2>&1; then RAFTKV_COMPILE=1 RAFTKV_COMPILE_LEVEL=0 \
		nice $(BIN)/pip install $(PIP_OPTIONS) --no-deps --no-build-isolation --target $(COMPILED) .; \
	else echo "no C compiler (cc) here: the tests of the compiled build run on the plain one"; fi
	@touch $@
