# Every target needs only make and the Python of .python-version: the first one makes .venv. "make demo" is the main job, "make test" tests it.
PYTHON ?= python$(shell cat .python-version)
VENV ?= .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
CHECKS := $(VENV)/.checks
DOCS := $(VENV)/.docs
NODES ?= 4
RUN_OPTIONS ?=
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt
# A file stays whole in one worker.
# Containers often forbid compiled files: each of the many processes would compile zpala again.
PYTEST := PYTHONDONTWRITEBYTECODE= $(BIN)/pytest --dist loadfile --no-loadscope-reorder

.PHONY: demo test test-slow test-all test-gpu release-check lint format docs bench clean

demo: $(STAMP)
	$(BIN)/zpala launch examples/cartpole.toml -n $(NODES) --target-return 475 $(RUN_OPTIONS)

# The unit tests, and one story with real nodes for each main path.
test: $(CHECKS)
	$(PYTEST) -n 2 -m 'not slow'

# The other tests with processes, the examples, learning, and the wheel.
# Three workers on two cores, since many of these tests wait for real processes.
test-slow: $(CHECKS)
	$(PYTEST) -n 3 -m 'slow and not exhaustive'
	$(BIN)/python -m tests.release.wheel

# Also every pair of features, the simulators' mutants, and the rarer faults of real clusters.
test-all: test test-slow
	$(PYTEST) -n 3 -m exhaustive

# The checks that need a real GPU, a node's speed on it, and its time to learn Pong. It writes build/gpu.json.
test-gpu: $(CHECKS)
	$(BIN)/python -m tests.benchmarks.gpu $(RUN_OPTIONS)

# The wheel with the lowest versions that pyproject.toml allows. This downloads another PyTorch.
release-check: $(CHECKS)
	$(BIN)/python -m tests.release.wheel --versions lowest

lint: $(CHECKS)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-logo --no-cache
	! grep -rnE --include='*.py' 'recv_pyobj|send_pyobj|recv_serialized' zpala  # these methods of sockets pickle
	MYPY_NUM_WORKERS=2 $(BIN)/mypy

format: $(CHECKS)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

# The manual as a web site. A warning, such as a broken link, is an error.
# mkdocstrings formats signatures with the ruff that it finds in PATH.
docs: $(DOCS)
	$(BIN)/python -m tests.pages.site build/manual
	PATH="$(abspath $(BIN)):$$PATH" zensical build --strict --config-file build/manual/mkdocs.yml
	@echo "To read it at http://localhost:8000, run: $(PYTHON) -m http.server --bind localhost --directory build/manual/site"

# Speed of a node on this machine with Pong, in env_steps/s, and what limits it.
bench: $(STAMP)
	$(BIN)/zpala bench examples/pong.toml $(RUN_OPTIONS)

clean:
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(STAMP): pyproject.toml constraints.txt
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14) and "zpala needs Python 3.14: make PYTHON=PATH ...")'
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(INSTALL) -e '.[tb,plot,dashboard,video]'
	touch $@

# What only checks and tests need, so that "make demo" starts sooner.
$(CHECKS): $(STAMP)
	$(INSTALL) -e '.[onnx,wandb]' --group dev
	touch $@

$(DOCS): $(STAMP)
	$(INSTALL) --group docs
	touch $@
