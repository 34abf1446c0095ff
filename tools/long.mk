# Long and random runs, and tests that need other programs. `make release-check` runs them in turn.

##@ Long

test-long: ## long variations of what `test-all` runs, and every planted bug; an hour
	@$(MAKE) test-long-units test-long-processes test-long-crowds test-merges test-expensive test-long-torch test-newest
test-long-units: $(DEV)
	$(PYTEST) $(PARALLEL) -m "(slow_units or simulations) and long"
test-long-processes: $(DEV) network-tools
	$(PYTEST) $(PARALLEL) -m "processes and long and not (patroni or crowd or merges or expensive)"
	$(PYTEST) -n 2 --dist loadfile -m timed
# These run one at a time. Up to 600 clients in one process renew leases of two seconds, and that process needs a core of
# its own. Celery's workers need both cores to get work done before they are killed.
# The teams of test-week get their shares only if jobs start without delay.
test-long-crowds: $(DEV) network-tools
	$(PYTEST) -m "processes and long and crowd"
test-long-torch: network-tools
	@$(MAKE) test-torch ONLY=long

MINUTES ?= 60
sim: $(DEV) ## simulated clusters from fresh seeds (MINUTES=60 FLAGS="--data --leases")
	$(BIN)/python -m tests.sim --minutes $(MINUTES) $(FLAGS)

sim-networks: $(DEV) ## both clients on simulated balancers, tunnels and slow links, from fresh seeds (MINUTES=60)
	$(BIN)/python -m tests.sim.networks --minutes $(MINUTES) $(FLAGS)

sim-fleet: $(DEV) ## simulated weeks of `job work` on mixed fleets, from fresh seeds (MINUTES=60)
	$(BIN)/python -m tests.sim.fleet --minutes $(MINUTES) $(FLAGS)

soak: $(DEV) network-tools ## all randomized tests, from fresh seeds (MINUTES=60)
	$(BIN)/python -m tests.soak --minutes $(MINUTES)

jepsen: $(DEV) network-tools ## real members under real faults (MINUTES=60 FLAGS="--nemesis partition --nodes 5")
	$(BIN)/python jepsen-like --time $$(( $(MINUTES) * 60 )) $(FLAGS)

SEEDS ?= 1000
differential: $(DEV) ## random requests to the store and to a real etcd (SEEDS=1000)
	$(BIN)/python -m tests.differential --seeds $(SEEDS)

differential-protocols: $(DEV) ## the same through gRPC and JSON, with watches and users (SEEDS=1000 of each)
	$(BIN)/python -m tests.differential.protocols all --seeds $(SEEDS)

FLIPS ?= 1000
test-damage: $(DEV) ## bits flip in the files of members under load (FLIPS=1000); an hour
	FLIPS=$(FLIPS) $(PYTEST) -raP -n 2 -m long tests/integration/test_flipped_bits.py

test-merges: $(DEV) ## the merge platform of examples/, while schedulers, machines and members fail; ten minutes
	$(PYTEST) -m "processes and merges and long"

SEED ?= 1
test-expensive: $(DEV) ## the most expensive legal requests to members with 512 MiB (SEED=1); needs root; eight minutes
	SEED=$(SEED) $(PYTEST) -raP -m "processes and expensive" tests/integration/test_expensive_requests.py

test-week: $(DEV) ## three teams on eight machines of `job work`, while workers, machines and members fail; ten minutes
	$(PYTEST) -raP -m long tests/integration/test_week.py

TIMES ?= 20
REPEATED := $(MAKE) test-processes  # `make -n` would run a recipe that names MAKE itself
steady: $(DEV) ## `test-processes` TIMES=20 times while every core is busy, until it fails; three hours
	@trap 'kill $$busy' EXIT; trap 'exit 1' INT TERM; \
	for core in $$(seq $$(nproc)); do (while :; do :; done) & busy="$$busy $$!"; done; \
	for time in $$(seq $(TIMES)); do echo "$$time of $(TIMES)"; $(REPEATED) || exit; done

test-integrations: $(DEV) ## Celery, filelock, OpenTelemetry and the orchestrators in their newest releases
	$(PYTHON) -m venv $(VENV)/integrations
	$(VENV)/integrations/bin/pip install $(PIP_OPTIONS) --upgrade --upgrade-strategy eager -e '.[dev]' flower
	$(VENV)/integrations/bin/pytest -q \
		tests/integration/test_celery*.py $(addprefix tests/contract/processes/test_,filelock.py opentelemetry.py)
	@$(MAKE) test-orchestrators

# Each has an environment of its own: together they pin hundreds of packages.
test-orchestrators: $(DEV) ## the part of `test-integrations` for Airflow, Prefect and Dagster; fifteen minutes
	for name in airflow prefect dagster; do $(PYTHON) -m venv $(VENV)/$$name && \
		$(VENV)/$$name/bin/pip install $(PIP_OPTIONS) --upgrade --upgrade-strategy eager -e ".[$$name]" || exit; done
	$(PYTEST) -m orchestrators

test-etcd-clients: $(DEV) network-tools ## etcdctl and etcd's libraries (SERVERS_UNDER_TEST=raftkv,etcd); ten minutes
	$(PYTEST) $(PARALLEL) -m "not patroni" tests/etcd_clients

test-patroni: $(DEV) ## PostgreSQL under Patroni 4, with raftkv as its etcd
	@tools/install_packages.sh postgresql
	$(PYTEST) -rs -m patroni tests/etcd_clients

test-kubernetes: $(DEV) ## Kubernetes' API server, with raftkv as its etcd, and the Helm chart; needs micromamba; four minutes
	$(PYTEST) -rs -m kubernetes

test-compiled: check-compiled network-tools ## unit tests, simulator and real processes on the compiled build
	$(ON_COMPILED) $(PARALLEL) -m "$(IN_MEMORY)"
	$(ON_COMPILED) $(PROCESSES) -m "(processes or quick and integration) and not (browser or long or crowd)"
	$(ON_COMPILED) -m "old_data and not long"
	$(ON_COMPILED) -m "processes and crowd and not long"

# The old version is built once, in .venv/versions.
OLD ?=
test-upgrade: $(DEV) ## members and clients of the last release beside this version (OLD=COMMIT for another)
	OLD="$(OLD)" $(PYTEST) $(PARALLEL) -m upgrade

PART ?=
test-released: $(DEV) ## the last release's tests, examples and snippets on this version (PART="-k sweeps"); ten minutes
	$(BIN)/python -m tests.released $(PARALLEL) -m "not (timed or crowd or merges and long)" $(PART)

test-lowest: $(DEV) ## unit tests and adapters with the lowest versions that pyproject.toml allows; ten minutes
	$(PYTHON) -m venv --clear $(VENV)/lowest
	$(BIN)/python tools/lowest_versions.py > $(VENV)/lowest/requirements.txt
	$(VENV)/lowest/bin/pip install --quiet -r $(VENV)/lowest/requirements.txt -e . \
		pytest pytest-asyncio hypothesis trustme h2 opentelemetry-sdk mypy
	$(VENV)/lowest/bin/python -m pytest -q -m "not long" $(addprefix tests/unit/,server wire client integrations) \
		$(addprefix tests/contract/,client recipes) \
		tests/integration/test_celery*.py $(addprefix tests/contract/processes/test_,filelock.py opentelemetry.py)

test-installs: $(DEV) ## the last commit from a wheel, an archive and a git URL, with each extra alone; twenty minutes
	$(PYTEST) -m installs

test-compose: $(DEV) network-tools ## the compose cluster; needs a Docker engine, or RAFTKV_E2E_ENGINE=1 as root
	$(PYTEST) -m e2e -k "not runbooks"

test-runbooks: $(DEV) network-tools ## the runbooks for systemd, compose and Kubernetes, word for word; twenty minutes
	@tools/install_packages.sh systemd
	$(PYTEST) -m "systemd or e2e" -k "systemd or runbooks"
