# Install with `.venv/bin/pre-commit install`. The hooks use the tools in .venv, so their versions
# are those of pyproject.toml. mypy takes too long for every commit; `make lint` runs it.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: clang-format
        name: clang-format
        entry: sh -c 'make --silent .venv/bin/clang-format && .venv/bin/clang-format -i "$@"' --
        language: system
        files: \.(cpp|h)$
      - id: import-linter
        name: import-linter
        entry: .venv/bin/lint-imports --no-cache
        language: system
        files: ^(dask_dml/|pyproject\.toml)
        pass_filenames: false
