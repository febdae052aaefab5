# Each target builds the virtual environment that it needs. Needs Python 3.14+, pip, make and git.
#   make PYTHON=python3.14 test     another Python for the virtual environment
#   make JOBS=8 test                more test processes

PYTHON ?= python3
JOBS   ?= 2
# The Pythons of `make release-check`: a version, or the path of an interpreter.
OLDEST ?= 3.14
NEWEST ?= 3.14
# The commit that `make compare` compares the working tree with.
BASE   ?= HEAD

BIN    := .venv/bin
SHELL  := /bin/bash
# A Ctrl-C in the middle of an installation must not leave a stamp behind.
.DELETE_ON_ERROR:
.PHONY: help demo test test-fast test-slow test-all test-torch test-extended check lint types contracts compare docs outputs tables bench clean \
        release-check docs-executed claims evidence evidence-check test-oldest test-newest test-windows
.DEFAULT_GOAL := help

help:  ## This list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):[^#]*## /  make \1\t/' | expand -t 22

# ---- the virtual environment ------------------------------------------------------------------

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null || \
	    { echo "fallline needs Python 3.14 or newer; '$(PYTHON)' is $$($(PYTHON) --version 2>&1). Try: make PYTHON=python3.14 $(MAKECMDGOALS)" >&2; exit 1; }
	@echo "==> new virtual environment in .venv ($$($(PYTHON) --version))"
	@$(PYTHON) -m venv .venv

$(BIN)/uv: | $(BIN)/python
	@$(call PIP,uv)

.venv/library.stamp: pyproject.toml constraints.txt | $(BIN)/uv
	@echo "==> installing fallline, and scikit-image for the photograph of the demo"
	@$(call INSTALL,-e . scikit-image)
	@touch $@

.venv/dev.stamp: pyproject.toml constraints.txt | $(BIN)/uv
	@echo "==> installing fallline, its extras and the tools for testing (about 2 GB)"
	@$(call INSTALL,-e ".[dev]")
	@touch $@

.venv/docs.stamp: .venv/dev.stamp
	@echo "==> installing what the documentation needs"
	@$(call INSTALL,-e ".[docs]")
	@touch $@

# PyTorch comes through pip, whose configuration may name a build without CUDA; uv does not read that.
.venv/torch.stamp: .venv/dev.stamp
	@echo "==> installing PyTorch, Transformers and Lightning (several GB, unless pip finds a build without CUDA)"
	@$(call PIP,torch)
	@$(call INSTALL,-e ".[torch]" accelerate pytorch-lightning)
	@touch $@

# dp-accounting pins versions of attrs and typing-extensions that are too old for the other packages.
.venv/bench.stamp: .venv/torch.stamp
	@echo "==> installing the libraries that the benchmarks compare with"
	@$(BIN)/uv pip install --python $(BIN)/python --group benchmarks
	@$(BIN)/uv pip install --python $(BIN)/python --no-deps dp-accounting==0.7.0
	@touch $@

# gymnax admits no JAX 0.12, but its tests pass with it.
INSTALL = $(BIN)/uv pip install --quiet --python $(BIN)/python -c constraints.txt --override <(echo jax) $(1)
PIP     = $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-input --no-compile -c constraints.txt $(1)

# ---- what a newcomer runs ---------------------------------------------------------------------

demo: .venv/library.stamp  ## a search for a better minimum, a race of optimizers, a diagnosis, a proof and a fit; writes a report to demo-report/
	@$(BIN)/python examples/demo.py

# Tracing and compiling allocate many small objects. They are faster with mimalloc on huge pages, where it is installed.
MIMALLOC  := $(shell /sbin/ldconfig -p 2>/dev/null | grep -om1 'libmimalloc\.so\.[0-9]*$$')
ALLOCATOR ?= $(if $(MIMALLOC),LD_PRELOAD=$(MIMALLOC) MIMALLOC_LARGE_OS_PAGES=1 PYTHONMALLOC=malloc)

PYTEST := -m pytest -n $(JOBS) --dist worksteal --durations=10
FAST   := -m "not slow and not release"

test: .venv/dev.stamp  ## A known answer of every method, and the main calls, files and commands; about five minutes
	@$(ALLOCATOR) $(BIN)/python $(PYTEST) -m known_answer

test-fast: .venv/dev.stamp  ## The other tests that take under two seconds each
	@$(ALLOCATOR) $(BIN)/python $(PYTEST) -m "not slow and not known_answer and not extended and not release"

test-slow: .venv/torch.stamp  ## The other tests of CI: the solver, the certificate, releases, several processes, PyTorch
	@$(ALLOCATOR) $(BIN)/python $(PYTEST) -m "slow and not known_answer and not extended and not release"

# Tracing and proofs depend on JAX's primitives, so the whole tier also runs their tests with the newest JAX.
# The status 5 of pytest means that the package has no extended tests.
test-extended: .venv/torch.stamp  ## The long tests that CI leaves out; PACKAGE=recovery for one folder of tests/
	@$(ALLOCATOR) $(BIN)/python $(PYTEST) -m "extended and not release" tests/$(PACKAGE) || [ $$? -eq 5 ]
ifeq ($(PACKAGE),)
	@$(call WITH_VERSIONS,newest,$(NEWEST),highest,tests/core/tracing tests/global_minima)
endif

test-all: .venv/torch.stamp  ## The tests of these four, and the tests of `make claims`; hours
	@$(ALLOCATOR) $(BIN)/python $(PYTEST) -m ""

test-torch: .venv/torch.stamp  ## Only the tests that need PyTorch
	@$(BIN)/python -m pytest tests/*/test_torch*.py

# ---- what must hold before a change lands -----------------------------------------------------

check: lint types contracts  ## Lint, types and import contracts

lint: .venv/dev.stamp  ## Ruff: rules and layout
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check --quiet . || { $(BIN)/ruff format --check .; exit 1; }

# The checker needs about 4 GB, which is all that Node.js allows by default.
types: .venv/dev.stamp  ## basedpyright
	@NODE_OPTIONS=--max-old-space-size=8192 $(BIN)/basedpyright --pythonpath $(BIN)/python

contracts: .venv/dev.stamp  ## import-linter: which layer may import which
	@$(BIN)/lint-imports --no-logo

compare: .venv/dev.stamp  ## Whether results equal those of BASE=commit to the bit; ARGS="recovery --only calls" for some
	@$(BIN)/python -m scripts.compare $(BASE) $(ARGS)

# Sphinx does not read unchanged pages again. After a warning it must, or the next build would not see the warning.
define SPHINX
env -u MPLBACKEND $(BIN)/python -m sphinx -q -j $(JOBS) -W --keep-going -D nb_execution_mode=$(1) \
    -d docs/_build/doctrees docs docs/_build/html || { rm -rf docs/_build/doctrees; exit 1; }
endef

docs: .venv/docs.stamp  ## The documentation, without running its examples, into docs/_build/html
	@$(call SPHINX,off)
	@echo "docs/_build/html/index.html"

tables: .venv/library.stamp  ## Rewrite the tables and pictures in docs/ from the results of benchmarks and claims
	@$(BIN)/python docs/generated_tables.py
	@$(BIN)/python docs/pictures.py

outputs: .venv/docs.stamp .venv/torch.stamp  ## Run the guides' examples, and rewrite the outputs and plots stored with them; PAGES="fitting" for some
	@$(BIN)/python docs/outputs.py $(PAGES)

# ---- what must hold before a release ----------------------------------------------------------

evidence: .venv/dev.stamp  ## Measure the methods whose evidence is stale; up to hours, and resumable
	@$(BIN)/fallline claim --stale --commit || [ $$? -eq 6 ]
	@$(BIN)/python -m benchmarks.papers.figures evidence
	@$(BIN)/python docs/generated_tables.py

# Stale evidence comes first: its cure is a new commit, on which all targets run again.
RELEASE_CHECKS := evidence-check docs-executed claims test-extended test-oldest test-newest test-windows

# With $(MAKE) in place of $(MAKE_COMMAND), `make -n` would run the script, and record targets that never ran.
release-check:  ## The extended tests and the six targets below; about four hours on two cores, and resumable
	@MAKE="$(MAKE_COMMAND)" bash scripts/release_check.sh "$(OLDEST) $(NEWEST)" $(RELEASE_CHECKS)

evidence-check: .venv/dev.stamp  ## Fail if any evidence is stale
	@$(BIN)/python -m scripts.evidence

docs-executed: .venv/docs.stamp .venv/torch.stamp  ## The documentation with the outputs of its examples
	@$(call SPHINX,cache)
	@echo "docs/_build/html/index.html"

claims: .venv/torch.stamp  ## The tests marked `release`: every claim at the scale smoke, and the docs' code blocks
	@$(ALLOCATOR) $(BIN)/python $(PYTEST) -m release

# Tests in a new environment: its name, its Python, how versions are chosen, and the arguments of pytest.
# With PYENV_VERSION uv finds that Python among pyenv's; if it finds none, it downloads one.
define WITH_VERSIONS
PYENV_VERSION=$(2) $(BIN)/uv venv --quiet --clear --python $(2) .venv/$(1) \
  && $(BIN)/uv pip install --quiet --python .venv/$(1) --resolution $(3) -e ".[test]" \
  && $(ALLOCATOR) .venv/$(1)/bin/python $(PYTEST) $(4)
endef

test-oldest: .venv/dev.stamp  ## The fast tests with the oldest versions that pyproject.toml allows
	@$(call WITH_VERSIONS,oldest,$(OLDEST),lowest-direct,$(FAST))

test-newest: .venv/dev.stamp  ## The fast tests with the newest versions, as `pip install .` takes them
	@$(call WITH_VERSIONS,newest,$(NEWEST),highest,$(FAST))

# Wine 8 lacks bcryptprimitives.dll, which the reader of workbooks needs.
test-windows: .venv/dev.stamp  ## The tests of `make test` with Python for Windows; needs Wine and micromamba
	@bash scripts/wine.sh -m pytest -m known_answer -k "not xlsx"

bench: .venv/bench.stamp  ## The benchmarks, one after the other; results go to benchmarks/results/
	@$(BIN)/python -m benchmarks
	@$(MAKE) --no-print-directory tables

clean:  ## Remove everything that was built, the virtual environment too
	@rm -rf .venv build dist demo-report docs/_build docs/methods docs/jupyter_execute .pytest_cache .ruff_cache .hypothesis .import_linter_cache
	@find src tests docs examples benchmarks -type d -name __pycache__ -prune -exec rm -rf {} + 2>/dev/null || true
