# Benchmarks and their environments. bench/README.md says what each one measures.

bench-bounds: $(DEV) network-tools ## bench: the tests of real members with their bounds on pauses and CPU time
	$(PYTEST) -n 2 --dist loadfile --timed tests/integration

bench-torchft: torch torchft ## bench: torchft's rate while something fails every 30 s; 20 minutes
	$(TORCH_PYTEST) -raP tests/pytorch/torchft_rate.py

# Compiled with the optimizations of C, unlike the build for the tests.
BENCH := $(VENV)/bench/checkout
ON_BENCH := PYTHONPATH="$(CURDIR)/$(BENCH)" $(BIN)/python
bench: $(BENCH)/.installed $(VENV)/peers/.installed newest-etcd ## bench: the main ratios, to etcd and pgqueuer (FLAGS=--short); ten minutes
	@tools/install_packages.sh postgresql
	$(ON_BENCH) bench/summary.py --peers-python $(VENV)/peers/bin/python $(FLAGS)

bench-failover: $(BENCH)/.installed newest-etcd ## bench: the pause of writes after a killed leader, beside etcd; five minutes
	$(ON_BENCH) bench/failover.py $(FLAGS)

bench-job-search: $(DEV) ## bench: searches among 60,000 jobs beside PostgreSQL; two minutes
	@tools/install_packages.sh postgresql
	$(BIN)/python bench/job_search.py $(FLAGS)

bench-slow-member: $(DEV) network-tools newest-etcd ## bench: one slow member, beside etcd; needs root; two minutes
	$(BIN)/python bench/slow_member.py $(FLAGS)

bench-overload: $(DEV) newest-etcd ## bench: floods beside etcd (FLAGS="--only scans --systems raftkv"); eight minutes
	$(BIN)/python bench/overload.py $(FLAGS)

bench-jobs-scale: $(DEV) ## bench: a queue with 1,000 and a million kept jobs (FLAGS=--kept=100000); five minutes
	$(BIN)/python bench/jobs_at_scale.py $(FLAGS)

bench-packing: $(DEV) ## bench: the use of GPUs on a public trace, beside simple rules (TRACE=FOLDER); two minutes
	$(BIN)/python bench/packing.py $(TRACE) $(FLAGS)

$(VENV)/peers/.installed: $(DEV) tools/bench.mk
	$(BIN)/python -m venv $(VENV)/peers
	$(VENV)/peers/bin/pip install $(PIP_OPTIONS) pgqueuer==2.5.0 asyncpg uvloop
	@touch $@

$(BENCH)/.installed: $(DEV) setup.py $(shell find raftkv cli -name '*.py')
	@rm -rf $(@D)
	RAFTKV_COMPILE=1 $(BIN)/pip install $(PIP_OPTIONS) --no-deps --no-build-isolation --target $(@D) .
	@touch $@
