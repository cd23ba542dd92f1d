"""Finds the files of a table on any filesystem.

fsspec lists them afresh, with their sizes and versions. `pyarrow.dataset` then decides which of
them belong to the table, and reads their Hive partitions.
"""

from __future__ import annotations

import glob
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import accumulate, compress, takewhile
from numbers import Integral
from os import fspath
from pathlib import Path, PurePosixPath
from typing import Any, Literal, NamedTuple, get_args
from urllib.parse import unquote

import fsspec
import fsspec.core
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.fs
from dask.utils import natural_sort_key
from fsspec.utils import glob_translate

from dask_dml._data.collections.file_parts import File, is_object_store, map_files
from dask_dml._data.readers.delta import is_delta_table, list_delta_files
from dask_dml._data.readers.table_formats import refuse_versioned_tables, select_committed
from dask_dml._data.values.filters import ALL_ROWS, RowFilter
from dask_dml._data.values.parse_warnings import warn_of_data
from dask_dml._utils.hashing import hash_value
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import list_few, shorten_text
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.remote_access import RetryingAccess, explain_access_errors, options_of
from dask_dml._utils.storage_requests import open_filesystem, with_enough_connections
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
# A file with this suffix is a table if it is named, or if its folder has no others.
TEXT_SUFFIX = ".txt"
# Hive and Trino give their files such names, without a suffix.
HIVE_NAME = re.compile(r"(^|/)\d{6,}_\d+[\w-]*$")
_PASS_FORMAT = (
    "give the files a suffix such as .csv or .parquet, or convert them with dask_dml.ingest, which "
    "takes format='csv', 'parquet' or 'svmlight'"
)
COMPRESSIONS = (".gz", ".bz2", ".xz", ".zst", ".zip")
# This matches the names of files that may contain data although their suffix is not in `SUFFIXES`.
# In a directory, such a file is refused if it resembles the tables, and else causes a warning.
_MAY_HOLD_ROWS = re.compile(
    r"(?!readme|licen[cs]e|notes?\b)"
    r"([^.]*\d[^.]*|.*\.(txt|dat|tab|psv|xls[xm]?|ods|jsonl|ndjson|feather|arrow|orc|avro)"
    r"|.*\.(csv|tsv|parquet)\b.*)",
    re.IGNORECASE,
)
# Of this many such files, up to this much of the first line is compared with that of a table.
_MAX_COMPARED_FILES = 20
_HEADER_BYTES = 2**12
# Programs give a file such a suffix while they write it.
_UNFINISHED = (".tmp", ".part", ".partial", ".inprogress", "._copying_")
_PARQUET_MAGIC = b"PAR1"
_PARTITION_NAME = re.compile(r"([^/=]+)=[^/]*/")

# fsspec's description of each file, by its path.
_Listing = Mapping[str, Mapping[str, Any]]


class _FoundFiles(NamedTuple):
    files: list[File]
    skipped: Sequence[str] = ()  # names of files that may hold rows too


def list_files(
    source: Any,
    given: Format | None,
    storage_options: Mapping[str, Any] | None = None,
    version: int | None = None,
    row_filter: RowFilter = ALL_ROWS,
) -> tuple[Format, list[File]]:
    """Expand paths, globs, directories and URLs into files, and determine their common format.

    ``given`` is the format that the user named, or None to infer it from the suffixes.
    ``version`` and ``row_filter`` select the files of a Delta table.
    """
    if isinstance(version, bool) or not isinstance(version, Integral | None):
        raise IngestError(
            f"version must be the number of a Delta table's commit, found {version!r}"
        )
    if given is not None and given not in get_args(Format):
        raise IngestError(f"format must be one of {', '.join(get_args(Format))}, found {given!r}")
    patterns = list(source) if isinstance(source, list | tuple) else [source]
    urls = list(map(fspath, patterns))
    # This is not done in the threads, each of which would make a connection of its own.
    locations = [_locate(url, storage_options) for url in urls]
    list_source = partial(_list_source, given_format=given, version=version, row_filter=row_filter)
    selections = map_files(lambda each: each.request(partial(list_source, each)), locations)
    files: list[File] = []
    for location, (files_at_url, skipped) in zip(locations, selections, strict=True):
        files += files_at_url
        if skipped:
            warn_of_data(
                f"{shorten_text(location.url)}: some files are not read: "
                f"{list_few(sorted(skipped))}. The names of tables end in .csv, .tsv or .parquet "
                "and do not begin with _, and no folder is read twice. Rename them or select *.csv"
            )
    if not files:
        raise IngestError("source is an empty list of files")
    return given or _infer_common_format(files), files


def _infer_common_format(files: Sequence[File]) -> Format:
    """Return the format that the suffixes of all files stand for, or raise IngestError."""
    first_url_by_format: dict[Format, str] = {}
    for file in files:
        suffix = ".parquet" if file.table_schema is not None else plain_suffix(file.path)
        if not suffix and ("parquet" in first_url_by_format or _is_parquet(file)):
            suffix = ".parquet"
        file_format = SUFFIXES.get(".csv" if suffix == TEXT_SUFFIX else suffix)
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


def _is_parquet(file: File) -> bool:
    with file.open() as raw:
        return bool(raw.read(len(_PARQUET_MAGIC)) == _PARQUET_MAGIC)


def plain_suffix(path: str) -> str:
    """Return a file's lower-case suffix, ignoring compression suffixes such as ``.gz``."""
    name = PurePosixPath(path.lower())
    while name.suffix in COMPRESSIONS:
        name = name.with_suffix("")
    return name.suffix


def describe_files(files: Sequence[File]) -> str:
    """Describe a list of files briefly, for use in a message."""
    others = format_count(len(files) - 1, "more file")
    return files[0].url if len(files) == 1 else f"{files[0].url} and {others}"


def is_glob(path: str) -> bool:
    """Whether a path has wildcards."""
    return any(wildcard in path for wildcard in "*?[")


def has_file(url: str, name: str, storage_options: Mapping[str, Any] | None) -> bool:
    """Whether a path or URL is a folder with a file of this name."""
    folder = _locate(url, storage_options)
    return bool(folder.filesystem.isfile(f"{folder.path.rstrip('/')}/{name}"))


def _locate(url: str, storage_options: Mapping[str, Any] | None) -> File:
    """Return a file, folder or pattern on its filesystem, which forgets all earlier listings."""
    try:
        options = with_enough_connections(url, options_of(url, storage_options))
        with explain_access_errors(url, options):
            filesystem, path = open_filesystem(url, options)
    except (ImportError, ValueError) as error:
        raise IngestError(without_secrets(f"{url} cannot be reached: {error}")) from error
    filesystem.invalidate_cache()
    access = RetryingAccess(url, options) if filesystem.async_impl else None
    return File(filesystem, path, without_secrets(url), source_hash=hash_value(url), access=access)


def _list_source(
    source: File, given_format: Format | None, version: int | None, row_filter: RowFilter
) -> _FoundFiles:
    """List the files that one path, pattern or folder stands for."""
    filesystem = source.filesystem
    selection = _FoundFiles([])
    with explain_access_errors(source.url, filesystem.storage_options):
        if _is_pattern(source, source.path):
            selection = _match_pattern(source)
        elif _is_folder(source, status := _look_up(source)):
            if is_delta_table(source):
                return _FoundFiles(list_delta_files(source, version, row_filter))
            selection = _read_folder(source, given_format)
        elif status:
            selection = _FoundFiles([_make_file(source, source.path, status)])
    if not selection.files:
        raise IngestError(
            f"no file matches {source.url}: check the path, and that its files have been written. "
            "Names that begin with . or _ are skipped"
        )
    if version is not None:
        raise IngestError(
            f"version={version} is for Delta tables, but {source.url} has plain files: leave it out"
        )
    # As in `dask.dataframe.read_parquet`, part.2 comes before part.10.
    selection.files.sort(key=lambda file: (natural_sort_key(file.path), file.path))
    return selection


def _is_pattern(source: File, path: str) -> bool:
    """Whether a path has wildcards. Brackets are none if something has just that name."""
    has_only_brackets = is_glob(path) and not is_glob(path.replace("[", ""))
    return is_glob(path) and not (has_only_brackets and source.filesystem.exists(path))


def _look_up(source: File) -> Mapping[str, Any]:
    with suppress(FileNotFoundError, NotADirectoryError):
        # Unlike `exists`, this raises PermissionError if access is denied.
        return dict(source.filesystem.info(source.path))
    return {}


def _is_folder(source: File, status: Mapping[str, Any]) -> bool:
    if status.get("type") == "directory":
        return True
    # What seems to be a file may be Hadoop's empty marker of a folder, or a web server's index.
    may_be_folder = status.get("size") == 0 or source.path.endswith("/")
    return may_be_folder and source.filesystem.isdir(source.path)


def _make_file(source: File, path: str, status: Mapping[str, Any]) -> File:
    protocol, separator, _ = source.url.partition("://")
    url = f"{protocol}://{path}" if separator and "://" not in path else path
    file = replace(source, path=path, url=without_secrets(url) if separator else path)
    return file.with_status(status)


def _list_tree(source: File, root: str, depth: int | None = None) -> _Listing:
    """List all below a folder, also in linked folders."""
    filesystem = source.filesystem
    listing = dict(filesystem.find(root, maxdepth=depth, detail=True))
    followed = set()
    unchecked = sorted(listing)
    for path in unchecked:
        is_hidden = re.search(r"/(\.|_[^/=]*(/|$))", path.removeprefix(root))
        if is_hidden or not (listing[path].get("islink") and filesystem.isdir(path)):
            continue
        target = Path(path).resolve()
        if target not in followed and not Path(path).parent.resolve().is_relative_to(target):
            followed.add(target)
            linked = filesystem.find(path, maxdepth=depth, detail=True)
            listing |= linked
            unchecked += sorted(linked)
    return listing


def _without_repeats(files: list[File], listing: _Listing) -> _FoundFiles:
    """Leave out the files that links to folders show a second time."""
    links = tuple(f"{path}/" for path, status in listing.items() if status.get("islink"))
    by_location: dict[Path, File] = {}
    repeated = []
    for file in sorted(files, key=lambda file: file.path.startswith(links)) if links else ():
        path = Path(file.path)
        if by_location.setdefault(path.parent.resolve() / path.name, file) is not file:
            repeated.append(file.path)
    return _FoundFiles(list(by_location.values()) if links else files, repeated)


def _match_pattern(source: File) -> _FoundFiles:
    filesystem = source.filesystem
    folders = accumulate(source.path.split("/"), lambda above, name: f"{above}/{name}")
    *_, root = "", *takewhile(lambda folder: not _is_pattern(source, folder), folders)
    pattern = source.path.removeprefix(root)
    n_levels = pattern.lstrip("/").count("/")
    if root and (n_levels or is_glob(root)):
        # An object store lists a whole tree faster than its folders, one after the other.
        is_unbounded = "**" in pattern or is_object_store(filesystem)
        depth = None if is_unbounded else n_levels + 2  # to see the log of a Delta table
        tree = _list_tree(source, root, depth)
    else:
        tree = filesystem.glob(source.path, detail=True)
    matches = re.compile(glob_translate(glob.escape(root) + pattern)).match
    files = _discover(source, root, {path: tree[path] for path in filter(matches, tree)})
    refuse_versioned_tables(source, files, listed=tree)
    return _without_repeats(files, tree)


def _read_folder(source: File, given_format: Format | None) -> _FoundFiles:
    """List a folder's tables. With a ``given_format``, files are read whatever their suffix."""
    listing = _list_tree(source, source.path)
    visible, repeated = _without_repeats(_discover(source, source.path, listing), listing)
    if (committed := select_committed(source, visible, listing)) is not None:
        return _FoundFiles(committed)
    refuse_versioned_tables(source, visible, listed=listing)
    tables = visible if given_format else _select_tables(visible)
    paths = {file.path for file in tables}
    others = [file for file in visible if file.path not in paths]
    if others and not tables:
        raise IngestError(
            f"the names of the files in {source.url}, such as {_get_name(others[0])}, do not "
            f"tell their format: {_PASS_FORMAT}"
        )
    names = (PurePosixPath(path).name for path in listing)
    underscored = [name for name in names if name[:1] == "_" and plain_suffix(name) in SUFFIXES]
    doubtful = [file for file in others if _MAY_HOLD_ROWS.fullmatch(_get_name(file))]
    lost = _list_like_tables(doubtful, tables)
    if lost:
        suffix = PurePosixPath(tables[0].path).suffix if tables else ".csv"
        pattern = f"{source.url.rstrip('/')}/**/*{suffix}"
        raise IngestError(
            f"{source.url} has rows that would be left out, in {list_few(sorted(lost))}: give "
            "such files the format and suffix of the others. To read only the others, pass "
            f"the pattern {pattern!r}"
        )
    return _FoundFiles(tables, skipped=[*repeated, *map(_get_name, doubtful), *underscored])


def _select_tables(files: Sequence[File]) -> list[File]:
    """Return the files of a folder that their suffix, or else their content, marks as tables."""
    tables = [file for file in files if file.path.lower().endswith((*SUFFIXES, *COMPRESSIONS))]
    possible = [file for file in files if _MAY_HOLD_ROWS.fullmatch(_get_name(file))]
    copies = {file.path.rpartition(".")[0] for file in tables}
    bare = [file for file in possible if "." not in _get_name(file) and file.path not in copies]
    tables += compress(bare, map_files(_is_parquet, bare))
    return tables or [file for file in possible if plain_suffix(file.path) == TEXT_SUFFIX]


def _get_name(file: File) -> str:
    return PurePosixPath(file.path).name


def _list_like_tables(others: Sequence[File], tables: Sequence[File]) -> list[str]:
    """Name the files that are numbered like the tables, or begin like them, and are no copies."""
    if not (others and tables):
        return []

    def get_stem(file: File) -> str:
        return file.path.removesuffix(_get_name(file)) + _get_name(file).partition(".")[0]

    def mask_numbers(file: File) -> str:
        return re.sub(r"\d+", "0", get_stem(file))

    stems = set(map(get_stem, tables))
    series = set(map(mask_numbers, tables))
    finished = (file for file in others if not file.path.lower().endswith(_UNFINISHED))
    originals = [file for file in finished if get_stem(file) not in stems][:_MAX_COMPARED_FILES]
    header = _read_header(tables[0]) if originals else b""
    return [
        _get_name(file)
        for file in originals
        if mask_numbers(file) in series
        or (file.size_bytes and HIVE_NAME.search(file.path))
        or _read_header(file) == header
    ]


def _read_header(file: File) -> bytes:
    """Return a file's first line, or the signature of Parquet."""
    with file.open(_HEADER_BYTES) as raw:
        start = file.decompress(raw).read(_HEADER_BYTES)
    is_parquet = start.startswith(_PARQUET_MAGIC)
    return _PARQUET_MAGIC if is_parquet else bytes(start.partition(b"\n")[0].strip())


class _ListedPaths(pyarrow.fs.FSSpecHandler):
    """Shows Arrow the files that we have listed, since its own listing would lack the versions."""

    def __init__(self, filesystem: fsspec.AbstractFileSystem, paths: Collection[str]) -> None:
        super().__init__(filesystem)
        self._paths = paths

    def get_file_info_selector(self, selector: object) -> list[pyarrow.fs.FileInfo]:
        return [pyarrow.fs.FileInfo(path, pyarrow.fs.FileType.File) for path in self._paths]


def _as_relative(path: str, root: str) -> str:
    # Some filesystems return paths without the leading slash.
    relative = path.lstrip("/").removeprefix(root.strip("/")).lstrip("/")
    # As in Spark, a partition such as _day=1 is not hidden. Arrow decodes its name again.
    return re.sub(r"(^|/)_(?=[^/]*=[^/]*/)", r"\1%5F", relative)


def _discover(source: File, root: str, listing: _Listing) -> list[File]:
    """Return the listed files that are not hidden below ``root``, with their Hive partitions."""
    filesystem = source.filesystem
    full_paths = {
        _as_relative(path, root): path
        for path, status in listing.items()
        if not path.endswith("/") and (status["type"] == "file" or filesystem.isfile(path))
    }
    # The values stay text here, since Arrow would read the code 01067 as a number.
    schema = pa.schema(
        {
            unquote(name): pa.string()
            for path in full_paths
            for name in _PARTITION_NAME.findall(path)
        }
    )
    factory = ds.FileSystemDatasetFactory(
        pyarrow.fs.PyFileSystem(_ListedPaths(filesystem, full_paths)),
        pyarrow.fs.FileSelector("", recursive=True),
        ds.ParquetFileFormat(),  # No file is opened, so this serves for CSV too.
        ds.FileSystemFactoryOptions(partitioning=ds.HivePartitioning(schema)),
    )
    try:
        dataset = factory.finish(schema)
    except pa.ArrowInvalid as error:
        raise IngestError(f"rename a folder in {source.url}: {error}") from error
    files = []
    for fragment in dataset.get_fragments():
        path = full_paths[fragment.path]
        keys = ds.get_partition_keys(fragment.partition_expression)
        folders = {name: keys[name] or "" for name in schema.names if name in keys}
        files.append(replace(_make_file(source, path, listing[path]), folders=folders))
    return files
