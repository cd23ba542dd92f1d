"""Finds the files of a table on any filesystem."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from os import fspath
from pathlib import PurePosixPath
from typing import Any, Literal, get_args
from urllib.parse import unquote

import fsspec
import fsspec.core
from dask.utils import natural_sort_key

from dask_dml._partitions.file_parts import File
from dask_dml._partitions.values.parse_warnings import warn_of_data
from dask_dml._storage.zarr.locations import explain_access_errors, options_of
from dask_dml.errors import IngestError

Format = Literal["csv", "parquet", "svmlight"]

SUFFIXES: dict[str, Format] = {
    ".csv": "csv",
    ".tsv": "csv",
    ".parquet": "parquet",
    ".parq": "parquet",
    ".pq": "parquet",
    ".svm": "svmlight",
    ".svmlight": "svmlight",
    ".libsvm": "svmlight",
}
_PASS_FORMAT = (
    "give the files a suffix such as .csv or .parquet, or convert them with dask_dml.ingest, which "
    "takes format='csv', 'parquet' or 'svmlight'"
)
# Hive, Spark and pandas use this directory name for rows whose partition value is missing.
_NO_VALUE = "__HIVE_DEFAULT_PARTITION__"
COMPRESSIONS = (".gz", ".bz2", ".xz", ".zst", ".zip")
# This matches the names of files that may contain data although their suffix is not in `SUFFIXES`.
# Such files are skipped with a warning when a directory is read.
_MAY_HOLD_ROWS = re.compile(
    r"(?!readme|licen[cs]e|notes?\b)"
    r"([^.]*\d[^.]*|.*\.(txt|dat|tab|psv|xls[xm]?|ods|jsonl|ndjson|feather|arrow|orc|avro)"
    r"|.*\.(csv|tsv|parquet)\b.*)",
    re.IGNORECASE,
)
_MAX_LISTED_NAMES = 30


def list_files(
    source: Any, given: Format | None, storage_options: Mapping[str, Any] | None = None
) -> tuple[Format, list[File]]:
    """Expand paths, globs, directories and URLs into files, and determine their common format.

    ``given`` is the format that the user named, or None to infer it from the suffixes.
    """
    if given is not None and given not in get_args(Format):
        raise IngestError(f"format must be one of {', '.join(get_args(Format))}, found {given!r}")
    patterns = list(source) if isinstance(source, list | tuple) else [source]
    files: list[File] = []
    for url in map(fspath, patterns):
        options = options_of(url, storage_options) or {}
        with explain_access_errors(url, options):
            files += _files_at(url, given, options)
    if not files:
        raise IngestError("source is an empty list of files")
    return given or _infer_common_format(files), files


def _infer_common_format(files: Sequence[File]) -> Format:
    """Return the format that the suffixes of all files stand for, or raise IngestError."""
    first_url_by_format: dict[Format, str] = {}
    for file in files:
        file_format = SUFFIXES.get(plain_suffix(file.path))
        if file_format is None:
            raise IngestError(
                f"{file.url}: its format cannot be inferred from its name: {_PASS_FORMAT}; give "
                "files of other formats as a DataFrame, such as pandas.read_excel(...)"
            )
        first_url_by_format.setdefault(file_format, file.url)
    if len(first_url_by_format) > 1:
        (one_format, url), (other_format, other_url), *_ = first_url_by_format.items()
        raise IngestError(
            f"{url} is {one_format} and {other_url} is {other_format}: ingest one format"
        )
    return next(iter(first_url_by_format))


def plain_suffix(path: str) -> str:
    """Return a file's lower-case suffix, ignoring compression suffixes such as ``.gz``."""
    name = PurePosixPath(path.lower())
    while name.suffix in COMPRESSIONS:
        name = name.with_suffix("")
    return name.suffix


def describe_files(files: Sequence[File]) -> str:
    """Describe a list of files briefly, for use in a message."""
    return files[0].url if len(files) == 1 else f"{files[0].url} and {len(files) - 1} more files"


def shorten_list(names: Sequence[str]) -> str:
    """Join names for use in a message, and truncate a long list."""
    listed = ", ".join(names[:_MAX_LISTED_NAMES])
    n_more = len(names) - _MAX_LISTED_NAMES
    return f"{listed} and {n_more} more" if n_more > 0 else listed


def is_glob(path: str) -> bool:
    """Whether a path has wildcards."""
    return any(wildcard in path for wildcard in "*?[")


def _files_at(
    url: str, given_format: Format | None, storage_options: Mapping[str, Any]
) -> list[File]:
    """List the files that one path, glob, directory or URL stands for."""
    try:
        filesystem, path = fsspec.core.url_to_fs(url, **storage_options)
    except (ImportError, ValueError) as error:
        raise IngestError(f"{url} cannot be reached: {error}") from error
    protocol = url.split("://", maxsplit=1)[0] + "://" if "://" in url else ""
    given_path = PurePosixPath(path)
    # Only directories below `root` are treated as Hive partitions.
    if is_glob(path):
        paths = sorted(filter(filesystem.isfile, filesystem.glob(path)))
        root = next(parent for parent in given_path.parents if not is_glob(str(parent)))
    elif filesystem.isdir(path):
        paths = _select_tables(url, sorted(filesystem.find(path)), given_format)
        root = given_path
    else:
        paths = []
        with suppress(FileNotFoundError):
            filesystem.info(path)  # unlike `exists`, raises PermissionError if access is denied
            paths = [path]
        root = given_path.parent
    if not paths:
        raise IngestError(f"no file matches {url}")
    # As in `dask.dataframe.read_parquet`, part.2 comes before part.10.
    paths.sort(key=natural_sort_key)
    return [
        File(filesystem, name, f"{protocol}{name}", _parse_hive_folders(name, root))
        for name in paths
    ]


def _select_tables(url: str, paths: Sequence[str], given_format: Format | None) -> list[str]:
    """Select which files in a directory to read, and warn of skipped ones that may hold data.

    With a ``given_format``, files are read whatever their suffix.
    """
    names = {path: PurePosixPath(path).name for path in paths}
    # Spark, Hadoop and macOS store metadata next to the data, in files that start with "." or "_".
    visible = [path for path in paths if not names[path].startswith((".", "_"))]
    suffixes = (*SUFFIXES, *COMPRESSIONS)
    selected = [path for path in visible if given_format or path.lower().endswith(suffixes)]
    if visible and not selected:
        raise IngestError(
            f"the names of the files in {url}, such as {names[visible[0]]}, do not tell their "
            f"format: {_PASS_FORMAT}"
        )
    unselected = [names[path] for path in set(visible) - set(selected)]
    underscored = [name for name in names.values() if name.startswith("_")]
    skipped = [name for name in unselected if _MAY_HOLD_ROWS.fullmatch(name)]
    skipped += [name for name in underscored if plain_suffix(name) in SUFFIXES]
    if selected and skipped:
        warn_of_data(
            f"{url}: some files are not read: {shorten_list(sorted(skipped))}. The names of tables "
            "end in .csv, .tsv or .parquet and do not begin with an underscore: rename these "
            "files, or select the others with a pattern such as *.csv"
        )
    return selected


def _parse_hive_folders(path: str, root: PurePosixPath) -> dict[str, str]:
    """Return the Hive partition columns and their values from a file's path below ``root``."""
    folders = PurePosixPath(path).parent
    depth = len(root.parts)
    if root.is_absolute() and not folders.is_absolute():
        depth -= 1  # Some filesystems return paths without the leading slash.
    pairs = (folder.split("=", 1) for folder in folders.parts[depth:] if "=" in folder)
    return {unquote(name): "" if value == _NO_VALUE else unquote(value) for name, value in pairs}
