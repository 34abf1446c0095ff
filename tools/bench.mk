# Benchmarks and their environments. bench/README.md says what each one measures.

bench-bounds: $(DEV) network-tools ## bench: the tests of real members with their bounds on pauses and CPU time
	$(PYTEST) -n 2 --dist loadfile --timed tests/integration

bench-torchft: $(TORCH)/.installed $(TORCHFT)/.installed ## bench: torchft's rate while something fails every 30 s; 20 minutes
	$(TORCH_PYTEST) -raP tests/pytorch/torchft_rate.py

bench: $(DEV) ## bench: puts and gets beside etcd
	$(BIN)/python bench/compare.py

bench-jobs: $(DEV) $(VENV)/peers/.installed ## bench: jobs beside pgqueuer and procrastinate (FLAGS=--short); ten minutes
	@tools/install_packages.sh postgresql
	$(BIN)/python bench/jobs.py --peers-python $(VENV)/peers/bin/python $(FLAGS)

bench-job-search: $(DEV) ## bench: searches among 60,000 jobs beside PostgreSQL; two minutes
	@tools/install_packages.sh postgresql
	$(BIN)/python bench/job_search.py $(FLAGS)

bench-dispatch: $(DEV) ## bench: `job dispatch` with 20,000 queued jobs; a minute
	PYTHONPATH=jepsen-like $(BIN)/python bench/dispatch.py $(FLAGS)

bench-locks: $(DEV) $(VENV)/peers/.installed ## bench: locks beside etcd and ZooKeeper (FLAGS=--rounds=2); three minutes
	@tools/install_packages.sh zookeeper
	$(BIN)/python bench/locks.py --peers-python $(VENV)/peers/bin/python $(FLAGS)

bench-slow-member: $(DEV) network-tools ## bench: one slow member, beside etcd; needs root; two minutes
	$(BIN)/python bench/slow_member.py $(FLAGS)

bench-overload: $(DEV) ## bench: floods beside etcd (FLAGS="--only scans --systems raftkv"); eight minutes
	$(BIN)/python bench/overload.py $(FLAGS)

bench-many-clients: $(DEV) ## bench: 2,000 clients through a failover (FLAGS=--clients=500); a minute
	$(BIN)/python bench/many_clients.py $(FLAGS)

# Compiled with the optimizations of C, unlike the build for the tests. BASE is compiled once.
BENCH := $(VENV)/bench
BASE ?= 4482de43
ON_BENCH := PYTHONPATH="$(CURDIR)/$(BENCH)/checkout" $(BIN)/python
bench-all: bench-setup ## bench: the main ratios as a table and a chart (BASE=COMMIT FLAGS=--short); 30 minutes
	$(ON_BENCH) bench/summary.py --peers-python $(VENV)/peers/bin/python --old $(BENCH)/$(BASE) \
		--output build/bench/summary.json $(FLAGS)
	$(VENV)/peers/bin/python bench/chart.py build/bench/summary.json build/bench/summary.svg

bench-setup: $(BENCH)/checkout/.installed $(BENCH)/$(BASE)/.installed $(VENV)/peers/.installed ## bench: only compile and install what bench-all needs
	@tools/install_packages.sh postgresql zookeeper

bench-jobs-scale: $(DEV) ## bench: a queue with 1,000 and a million kept jobs (FLAGS=--kept=100000); five minutes
	$(BIN)/python bench/jobs_at_scale.py $(FLAGS)

bench-packing: $(DEV) ## bench: the use of GPUs on a public trace, beside simple rules (TRACE=FOLDER); two minutes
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
