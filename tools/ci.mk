# The parts of `make test-all`. Tests are selected by the markers of their suites: tests/support/tiers.py.

PARALLEL := -n 3 --dist loadfile
# Tests of clients and of real processes wait more than they compute.
CLIENTS := -n 4 --dist worksteal
PROCESSES := -n 6 --dist loadfile
IN_MEMORY := (quick or slow_units or simulations) and not integration and not long

##@ Parts of test-all

check: lint test ## before a commit

# What only computes runs beside what mostly waits, with a lower priority. It can get a few percent of a core for
# minutes, so nothing with a real process or a deadline belongs there.
test-rest: ## `test-all` without `test`
	@$(MAKE) --jobs setup check-style test-packages newest torch promtool
	@$(MAKE) --jobs test-in-foreground test-in-background
	@$(MAKE) test-crowds compiled-main-job

test-in-foreground:
	@$(MAKE) --jobs --output-sync test-slow-units test-interpreter
	@$(MAKE) --jobs --output-sync test-released-part test-differential
	@$(MAKE) test-processes
test-in-background:
	@nice -10 $(MAKE) --jobs=2 --output-sync test-simulations compiled-units check-types docs

check-style: $(DEV)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	PYTHONPATH=jepsen-like $(BIN)/lint-imports
check-types: $(DEV)
	$(BIN)/mypy

test-slow-units: $(DEV) ## the tests of single modules that are too slow for `test`
	$(PYTEST) $(PARALLEL) -m "slow_units and not long"

test-simulator: test-simulations test-differential ## the simulator's fixed seeds, slow properties, and random requests to raftkv and etcd
test-simulations: $(DEV)
	$(PYTEST) -m "simulations and not long" --ignore tests/differential
test-differential: $(DEV)
	$(PYTEST) -m "simulations and not long" tests/differential

test-processes: $(DEV) test-packages promtool ## real members under faults, earlier releases, and PyTorch
	$(PYTEST) $(PROCESSES) --no-loadscope-reorder -m "processes and not long and not crowd"
	@$(MAKE) --jobs --output-sync test-old-data test-short-torch
# Dozens of clients in one process renew leases of two seconds, so nothing runs beside these.
test-crowds: $(DEV) network-tools ## all recipes at once on real members under faults
	$(PYTEST) -m "processes and crowd and not long"
test-old-data:
	$(PYTEST) -m old_data
test-short-torch:
	@$(MAKE) test-torch ONLY="not long"

# What a signal handler can interrupt, what a stack frame holds and what an annotation means change with the interpreter.
ON_NEWEST := interpreter or recipes
test-interpreter:
	@$(MAKE) test-newest ON_NEWEST=interpreter
test-newest: newest ## the client's tests and the main job on Python 3.14 (NEWEST=python3.13 for another)
	@if test -x $(OTHER)/bin/pytest; then $(MAKE) test-other; \
	elif test -x $(BIN)/$(notdir $(NEWEST)); then echo "$(NEWEST) runs all other tests, too"; \
	else echo "no $(NEWEST) here or on conda-forge: only $$($(BIN)/python -V) is tested"; fi

test-other:
	@echo "the client's tests and the main job on $$($(OTHER)/bin/python -VV)"
	$(OTHER)/bin/pytest -q $(CLIENTS) -m "($(ON_NEWEST)) and not long" \
		$(addprefix tests/unit/,client common server/replica wire) $(addprefix tests/contract/,client recipes)
	$(OTHER)/bin/python examples/main_job.py

# The paths are those of the last release. None of these tests bounds wall-clock or CPU time.
RELEASED_PART := $(addprefix tests/contract/,cli client recipes) --ignore tests/contract/recipes/test_testing.py \
	$(patsubst %,tests/contract/processes/test_%.py,first_pages job_command job_work lock_command)
test-released-part: $(DEV) ## the part of `test-released` that CI runs
	$(BIN)/python -m tests.released $(PARALLEL) -m "not slow and not long" $(RELEASED_PART)

ONLY ?=
test-torch: torch network-tools ## PyTorch on a real cluster: store, torchrun, torchft
	@$(MAKE) torch-files $(if $(findstring not,$(ONLY)),,torch-replicas)

# The tests of eight replicas keep two cores busy, and would starve the others. So they run after them.
TORCH_PYTEST := PYTHONPATH="$(CURDIR)/$(TORCH)" $(PYTEST) -rfEs
OF_TORCH := pytorch$(if $(ONLY), and $(ONLY))
torch-files:
	$(TORCH_PYTEST) $(if $(findstring not,$(ONLY)),$(PROCESSES),$(PARALLEL)) --no-loadscope-reorder \
		-m "$(OF_TORCH) and not crowd"
torch-replicas:
	$(TORCH_PYTEST) -n 2 -m "$(OF_TORCH) and crowd"

# The modules of this build are found before those of the checkout.
ON_COMPILED := $(PYTEST) -o pythonpath="$(COMPILED) . jepsen-like examples"
compiled-units compiled-main-job test-compiled: export PYTHONPATH := $(CURDIR)/$(COMPILED)
check-compiled: compiled-units compiled-main-job
compiled-units: compiled
	@cd / && "$(CURDIR)/$(BIN)/python" -c "from raftkv.server.member.build import BUILD; print('tests of the build:', BUILD)"
	$(ON_COMPILED) -m "compiled and not integration and not long" $(addprefix tests/,sim unit/server properties compatibility)
compiled-main-job: compiled
	$(BIN)/python examples/main_job.py

coverage: $(DEV) ## which lines the tests without real processes reach, also as pages in build/coverage
	$(PYTEST) $(PARALLEL) -m "$(IN_MEMORY)" --cov --cov-report=term --cov-report=html
