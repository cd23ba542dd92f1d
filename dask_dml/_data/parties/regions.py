"""Joins the rows of *regions*, in each of which several parties hold different columns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

import dask.array as da
import pandas as pd

from dask_dml._data.collections.chunking import BlockGrid
from dask_dml._data.collections.raw_columns import rearrange
from dask_dml._data.parties.common_columns import check_same_columns, unite_columns
from dask_dml._data.parties.federated_dataset import OwnedDataset, Party
from dask_dml._data.parties.join import (
    PartyReader,
    check_distinct_stores,
    check_formats,
    check_party_names,
    describe_formats,
    join_classes,
    join_column,
    join_tables,
    number_duplicates,
)
from dask_dml._utils.objects import join_reprs, shorten_reprs
from dask_dml.errors import DataError, IncompatibleError


def join_regions(regions: Sequence[OwnedDataset], reader: PartyReader) -> OwnedDataset:
    """Concatenate datasets that were joined by id; see `dask_dml.open_dataset`."""
    regions = _name_apart(regions)
    first = regions[0]
    _check_targets(regions)
    check_same_columns({_name(region): region._raw_columns for region in regions})
    regions = [_order_like(region, first) for region in regions]
    target_stores = {region.target_party.name: region.target_party.dataset for region in regions}
    check_distinct_stores(target_stores)

    parts = []
    part_columns = []
    for j, parties in enumerate(zip(*(region.owners for region in regions), strict=True)):
        own_columns = [region._part_columns[j] for region in regions]
        united = unite_columns({p.name: own for p, own in zip(parties, own_columns, strict=True)})
        check_formats({party.name: describe_formats(party.dataset) for party in parties})
        pieces = [rearrange(region.parts[j], region._part_columns[j], united) for region in regions]
        parts.append(da.concatenate(pieces))
        part_columns.append(united)

    row_chunks = tuple(chain.from_iterable(region.grid.row_chunks for region in regions))
    return replace(
        first,
        regions=tuple(region.owners for region in regions),
        _chunk_regions=tuple(i for i, region in enumerate(regions) for _ in region.grid.row_chunks),
        _table=join_tables(regions),
        y=join_column("y", regions),
        sample_weight=join_column("sample_weight", regions),
        ids=join_column("ids", regions),
        grid=BlockGrid(row_chunks, first.grid.column_chunks),
        block_nbytes=tuple(chain.from_iterable(region.block_nbytes for region in regions)),
        classes=join_classes(target_stores, reader),
        url=", ".join(region.url for region in regions),
        alignment=pd.concat([region.alignment for region in regions]),
    )._with_parts(parts, part_columns)


def _name(region: OwnedDataset) -> str:
    return " + ".join(party.name for party in region.owners)


def _name_apart(regions: Sequence[OwnedDataset]) -> list[OwnedDataset]:
    """Refuse an owner that is in two regions, and number the default names that are."""
    names = [party.name for region in regions for party in region.owners]
    if unpinned := [_name(region) for region in regions if region.parties is None]:
        if len(unpinned) < len(regions):
            raise IncompatibleError(
                f"only some regions were opened with owners=, and not {join_reprs(unpinned)}: name "
                "the owners of all or of none"
            )
    else:
        check_party_names(names, len(names))
    numbered = iter(number_duplicates(names))
    renamed = []
    for region in regions:
        owners = tuple(replace(party, name=next(numbered)) for party in region.owners)
        listed = region.alignment.loc[[party.name for party in region.owners]]
        alignment = listed.set_axis(pd.Index([p.name for p in owners], name="owner"))
        renamed.append(replace(region, regions=(owners,), alignment=alignment))
    return renamed


def _check_targets(regions: Sequence[OwnedDataset]) -> None:
    lacking = [_name(region) for region in regions if region.y is None]
    if 0 < len(lacking) < len(regions):
        raise DataError(
            f"the region of {join_reprs(lacking)} has no target, unlike the others: ingest one of "
            "its stores with the target, or only predict for it, with model.predict(region)"
        )


def _order_like(region: OwnedDataset, first: OwnedDataset) -> OwnedDataset:
    """List a region's parties like those with the same columns in the first, or raise DataError."""

    def list_roles(dataset: OwnedDataset) -> list[tuple[list[str], bool]]:
        pairs = zip(dataset._part_columns, dataset.owners, strict=True)
        return [(sorted(columns.names), party.holds_target) for columns, party in pairs]

    def describe(party: Party, role: tuple[list[str], bool]) -> str:
        target = " and the target" if party.holds_target else ""
        return f"{party.name!r} has {shorten_reprs(role[0]) or 'no columns'}{target}"

    roles = list_roles(region)
    expected = list_roles(first)
    if sorted(roles) != sorted(expected):
        described = map(describe, first.owners + region.owners, expected + roles)
        raise DataError(
            f"the regions divide their columns differently: {'; '.join(described)}. Give each "
            "party the same columns as its counterpart, or keep those with region.select([...])"
        )
    order: list[int] = []
    for wanted in expected:
        order.append(next(j for j, role in enumerate(roles) if role == wanted and j not in order))
    reordered = replace(region, regions=(tuple(region.owners[j] for j in order),))
    return reordered._with_parts(
        [region.parts[j] for j in order], [region._part_columns[j] for j in order]
    )
