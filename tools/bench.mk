# Benchmarks and their environments. bench/README.md says what each one measures.

# The tests of real members with their bounds on pauses and CPU time. It needs the machine to itself.
bench-bounds: $(DEV) network-tools
	$(PYTEST) -n 2 --dist loadfile --timed tests/integration

# torchft's rate while something fails every 30 s; 20 minutes.
bench-torchft: $(TORCH)/.installed $(TORCHFT)/.installed
	$(TORCH_PYTEST) -raP tests/pytorch/torchft_rate.py

bench: $(DEV) ## raftkv against etcd on this machine
	$(BIN)/python bench/compare.py

# Jobs beside pgqueuer and procrastinate (FLAGS=--short); ten minutes.
bench-jobs: $(DEV) $(VENV)/peers/.installed
	@tools/install_packages.sh postgresql
	$(BIN)/python bench/jobs.py --peers-python $(VENV)/peers/bin/python $(FLAGS)

# Searches among 60,000 jobs beside PostgreSQL (FLAGS="--jobs=600000 --base=COMMIT"); two minutes.
bench-job-search: $(DEV)
	@tools/install_packages.sh postgresql
	$(BIN)/python bench/job_search.py $(FLAGS)

# `job dispatch` with 20,000 queued jobs; a minute.
bench-dispatch: $(DEV)
	PYTHONPATH=jepsen-like $(BIN)/python bench/dispatch.py $(FLAGS)

# Locks beside etcd and ZooKeeper (FLAGS=--rounds=2); three minutes.
bench-locks: $(DEV) $(VENV)/peers/.installed
	@tools/install_packages.sh zookeeper
	$(BIN)/python bench/locks.py --peers-python $(VENV)/peers/bin/python $(FLAGS)

# One slow member, beside etcd (FLAGS="--only leader-sync"); two minutes, as root.
bench-slow-member: $(DEV) network-tools
	$(BIN)/python bench/slow_member.py $(FLAGS)

# Overload and noisy neighbours, beside etcd (FLAGS="--only scans --systems raftkv"); three minutes for each system.
bench-overload: $(DEV)
	$(BIN)/python bench/overload.py $(FLAGS)

# 2,000 clients with leases and watches through a failover (FLAGS=--clients=500); one minute.
bench-many-clients: $(DEV)
	$(BIN)/python bench/many_clients.py $(FLAGS)

# Compiled with the optimizations of C, unlike the build for the tests. BASE is compiled once.
BENCH := $(VENV)/bench
BASE ?= 4482de43
ON_BENCH := PYTHONPATH="$(CURDIR)/$(BENCH)/checkout" $(BIN)/python
# The main ratios, compiled, as a table and a chart (BASE=COMMIT FLAGS=--short); half an hour.
bench-all: bench-setup
	$(ON_BENCH) bench/summary.py --peers-python $(VENV)/peers/bin/python --old $(BENCH)/$(BASE) \
		--output build/bench/summary.json $(FLAGS)
	$(VENV)/peers/bin/python bench/chart.py build/bench/summary.json build/bench/summary.svg

bench-setup: $(BENCH)/checkout/.installed $(BENCH)/$(BASE)/.installed $(VENV)/peers/.installed
	@tools/install_packages.sh postgresql zookeeper

# Jobs with 1,000 and with a million kept ones (FLAGS=--kept=100000); five minutes.
bench-jobs-scale: $(DEV)
	$(BIN)/python bench/jobs_at_scale.py $(FLAGS)

# The use of GPUs on a public trace, beside simple rules (TRACE=FOLDER); two minutes.
bench-packing: $(DEV)
	$(BIN)/python bench/packing.py $(TRACE) $(FLAGS)

$(VENV)/peers/.installed: $(DEV) tools/bench.mk
	$(BIN)/python -m venv $(VENV)/peers
	$(VENV)/peers/bin/pip install $(PIP_OPTIONS) pgqueuer==1.6.0 asyncpg procrastinate==3.10.0 'psycopg[binary,pool]' uvloop \
		kazoo==2.11.0 matplotlib
	@touch $@

COMPILE_INTO := RAFTKV_COMPILE=1 $(BIN)/pip install $(PIP_OPTIONS) --no-deps --no-build-isolation --target
$(BENCH)/checkout/.installed: $(DEV) setup.py $(shell find raftkv cli -name '*.py')
	@rm -rf $(@D)
	$(COMPILE_INTO) $(@D) .
	@touch $@

$(BENCH)/$(BASE)/.installed: | $(DEV)
	@rm -rf $(@D) $(@D).source && mkdir -p $(@D).source
	git archive $(BASE) | tar -x -C $(@D).source
	$(COMPILE_INTO) $(@D) $(@D).source
	@rm -rf $(@D).source && touch $@
