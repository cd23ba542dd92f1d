"""Writes stores as ``ingest(one_hot=...)`` did until version 0.2: with dense one-hot columns."""

from dataclasses import replace

from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml._data.zarr.store import write_manifest

_OF_WRITING = ("layout", "chunks", "overwrite")


def ingest_in_any_form(table, store, target=None, *, one_hot=(), has_nan_blanks=False, **options):
    """Like `ingest`, but the columns in ``one_hot`` are stored in the old way.

    With ``has_nan_blanks``, the store is one of version 0.1, which had no category for blanks.
    """
    if not one_hot:
        return dml.ingest(table, store, target, **options)
    writing = {name: options.pop(name) for name in _OF_WRITING if name in options}
    new = dml.ingest(table, MemoryStore(), target, categorical=one_hot, **options)
    columns = replace(
        new._raw_columns,
        names=[name for name in table if name in new._raw_columns.names],
        one_hot=new.categories,
        categorical={},
        has_nan_blanks=has_nan_blanks,
    )
    if has_nan_blanks:
        columns = columns.without_blanks(one_hot)
    old = new._with_columns(columns)
    vectors = {name: getattr(old, name) for name in ("y", "sample_weight", "ids")}
    written = dml.write_dataset(
        store,
        old.X.compute(scheduler="synchronous"),
        **{
            name: None if values is None else values.compute(scheduler="synchronous")
            for name, values in vectors.items()
        },
        feature_names=old.feature_names,
        target=target,
        **writing,
    )
    added = {"one_hot": columns.one_hot} | ({} if has_nan_blanks else {"has_nan_blanks": False})
    write_manifest(written._location.store, written._rows.schema.manifest | added)
    return dml.open_dataset(store)
