# Everything that a developer does, by name. `make` alone lists it.
# PYTHON=… names the interpreter that the virtualenv is made from. The default is the version in .python-version:
# the first one on the PATH, or the system's build if the first one was built without optimizations.

.DEFAULT_GOAL := help
.PHONY: help venv lock check lowest django newest examples test test-system test-long test-all programs prepare kafka demo bench bench-peers queries docs pictures schemas reference format clean simulate mutants torture outages soak takeover fuzz image upgrade release

VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
export PYTHON
# Downloads stay in the checkout.
export UV_CACHE_DIR ?= $(CURDIR)/.cache/uv
# Many containers set this. Each process that a test starts would then compile all its imports again.
unexport PYTHONDONTWRITEBYTECODE

# CI sets this to `nice`, so that some commands take only the CPU time that the tests beside them leave.
WHEN_IDLE :=

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-11s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

venv: $(READY) ## Make .venv with all that checks and tests need

# Again only when the dependencies change; the stamp is written last, so that a broken start is not taken for one.
$(READY): .python-version pyproject.toml requirements-dev.txt scripts/make-venv
	@scripts/make-venv $(VENV)
	@touch $@

lock: $(READY) ## Update requirements-dev.txt, the exact versions in .venv
	@$(BIN)/uv pip compile --quiet --universal --upgrade --python-version $(shell cat .python-version) --no-annotate \
		--custom-compile-command "make lock" --extra dev --output-file requirements-dev.txt pyproject.toml

check: $(READY) ## Lint, formatting, types and the import contracts
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(WHEN_IDLE) $(BIN)/mypy
	$(BIN)/lint-imports

lowest: $(READY) ## Install the lowest versions that pyproject.toml allows and try them, and run the main path on Postgres 15
	@scripts/check-lowest $(VENV) .cache/lowest

django: $(READY) ## Test with Django 5.2, and install into new projects; ARGS="-k wheel"
	@scripts/check-django $(VENV) .cache/django $(ARGS)

newest: $(READY) ## Run the main path with asyncio's eager tasks
	@$(PYTEST) -n $(PROCESSES) --eager-tasks -m "not long and main_path" $(ARGS)
	@$(PYTEST) -n $(PROCESSES) --eager-tasks -m "not long and not system" tests/client tests/roles/worker tests/roles/observer tests/util $(ARGS)

examples: $(READY) ## Run the examples of the last release's README, tutorial and guides against this tree; ARGS="-k retries"
	@$(BIN)/python -m tests.releases.examples $(ARGS)

# A second process keeps each core busy while a test waits.
CORES = $(shell scripts/count-cores)
PROCESSES = $$((2 * $(CORES)))
PYTEST = $(BIN)/python -m pytest --dist worksteal --one-broker

SEEDS := some

test: $(READY) ## Run the quick tests without a server, and the main path on Postgres and Kafka; SEEDS=all; ARGS="--shuffle 1"
	@$(PYTEST) -n $(PROCESSES) --seeds $(SEEDS) -m "not long and not slow and (main_path or not system)" $(ARGS)

test-system: $(READY) ## Run the other tests with servers or a browser, and the slow ones
	@$(PYTEST) -n $(PROCESSES) -m "not long and (slow or system and not main_path)" $(ARGS)

test-long: PROCESSES = $(CORES)
test-long: $(READY) ## Run the long tests: torture, slow faults, accessibility
	@$(PYTEST) -n $(PROCESSES) -m long $(ARGS)

test-all: ## Run all that CI runs, and also test-long, lowest and newest
	@$(MAKE) SEEDS=all -j1 check test test-system test-long lowest newest

programs: $(READY) ## Install the missing programs of the tests, with apt as root and with micromamba; ARGS="java mvn"
	@$(BIN)/python -m tests.providers $(ARGS)

prepare: $(READY) ## Download the Kafka broker and compile the tests, which each process of the first run would do
	@$(BIN)/python -c "from tests.providers.kafka_broker import archived_classes; archived_classes()"
	@$(WHEN_IDLE) $(BIN)/python -m pytest --collect-only -q | tail -n 1

kafka: $(READY) ## Run a Kafka broker until Ctrl-C, for trying things out
	@$(BIN)/python -m tests.providers.kafka_broker

# Only the command line sets it: other programs use a variable of this name in the environment.
LOG := embedded

demo: $(READY) ## Run the whole of Tidelog over the files of this folder, and check the result; LOG=kafka starts a broker
ifeq ($(LOG),embedded)
	@$(BIN)/tidelog demo
else ifeq ($(LOG),kafka)
	@$(BIN)/python -m scripts.kafka_demo
else
	@$(BIN)/tidelog demo --log $(LOG)
endif

bench: $(READY) ## Measure throughput and latency, embedded and on Kafka; ARGS="--log kafka://host:port --only drain"
	@$(BIN)/python -m bench $(or $(ARGS),--log embedded --log kafka)

bench-peers: $(READY) ## Compare with other job queues; ARGS="--rounds N --only TOOL --scenario NAME --before COMMIT"
	@$(BIN)/uv venv --quiet --allow-existing --python $(BIN)/python .cache/peers
	@$(BIN)/uv pip install --quiet --python .cache/peers/bin/python --editable .[embedded,kafka] \
		pgqueuer procrastinate taskiq taskiq-aio-kafka 'kafka-python<2.1' 'celery[redis]' dbos absurd-sdk absurdctl \
		restate-sdk hypercorn aiohttp
	-@npm install --silent --ignore-scripts --no-audit --prefix .cache/restate \
		@restatedev/restate-server-linux-$$(node --print process.arch)
	@$(BIN)/python -m bench.peers $(ARGS)

queries: $(READY) ## Measure the dashboard's queries at 1,000,000 jobs; ARGS="--jobs N --mix backlog"
	@$(BIN)/python -m bench.monitor $(ARGS)

simulate: $(READY) ## Simulate installations with faults for a minute, on all cores; ARGS="--seeds N --from SEED"
	@$(BIN)/python -m tests.simulation $(ARGS)

mutants: $(READY) ## Count the planted defects that the tests find; ARGS="--subjects durable topics --seed N --count 40"
	@$(BIN)/uv pip install --quiet --python $(BIN)/python --target .cache/mutants/tools --no-deps \
		mutmut==3.10.0 libcst==1.10.0 coverage==7.18.0
	@PYTHONPATH="$(CURDIR)/.cache/mutants/tools" PYTHONHASHSEED=0 $(BIN)/python -m tests.mutants $(ARGS)

torture: $(READY) ## Kill and stop everything for ten minutes on Kafka, then audit; ARGS="--seed N --seconds S"
	@$(BIN)/python -m tests.torture $(ARGS)

outages: $(READY) ## Silence, kill and switch Kafka brokers and Postgres under load; ARGS="--log kafka --only silence"
	@$(BIN)/python -m tests.torture.outages $(ARGS)

soak: $(READY) ## Run for an hour at half of the capacity, with faults: nothing may grow; ARGS="--seconds S --rate N --log postgres"
	@$(BIN)/python -m tests.torture.soak $(ARGS)

takeover: $(READY) ## Let two engines on Kafka take over 300,000 retained jobs
	@TIDELOG_TEST_RETAINED_JOBS=300000 $(BIN)/python -m pytest tests/log/kafka/test_retained_jobs.py --timeout 600

fuzz: $(READY) ## Send generated requests to the HTTP API for half an hour
	@TIDELOG_TEST_FUZZING_SECONDS=1800 $(BIN)/python -m pytest tests/monitor/test_fuzzing.py --timeout 2400

image: $(READY) ## Build both images and run a job through them; needs a Docker engine, or root on Debian
	@$(BIN)/python -m pytest tests/deploy/images.py --timeout 2400 $(ARGS)

upgrade: $(READY) ## Go forward, back and forward with the last release while jobs run, and open old Compose volumes; ARGS="--log kafka"
	@$(BIN)/python -m tests.releases.rolling $(ARGS)
	@$(if $(ARGS),true,$(BIN)/python -m pytest tests/deploy/from_releases.py)

release: $(READY) ## Record a release for the tests of compatibility; VERSION=0.13.0, and COMMIT unless it is HEAD
	@$(BIN)/python -m tests.releases.add "$(VERSION)" $(or $(COMMIT),HEAD)

docs: $(READY) ## Build the documentation site into build/site
	@NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict
	@echo "The site is in build/site. Its search needs a server. Run '$(BIN)/python -m mkdocs serve', and open http://127.0.0.1:8000"

pictures: $(READY) ## Take the pictures of the dashboard for the documentation
	@$(BIN)/python -m scripts.pictures

schemas: $(READY) ## Generate docs/schemas and docs/reference
	@$(BIN)/python -m tidelog_events.schemas docs/schemas
	@TIDELOG_PREFIX=tidelog $(BIN)/tidelog asyncapi > docs/schemas/asyncapi.json
	@$(BIN)/python -m scripts.kafka_acls
	@$(MAKE) reference

reference: $(READY) ## Generate docs/reference from docstrings, command line, settings, schemas and SQL
	@$(BIN)/python -m scripts.docs_site.pages

format: $(READY) ## Format the code and mend what the linter can
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

clean: ## Remove what the targets above made
	rm -rf $(VENV) .cache .demo build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
