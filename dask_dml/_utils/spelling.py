"""Matches the names of columns that databases and spreadsheets have spelled differently."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable

from dask_dml._utils.objects import group_by


def match_spellings(found: Iterable[object], known: Collection[str]) -> dict[str, str]:
    """Map names to the absent ``known`` ones from which only letter case or spaces set them apart.

    An underscore counts as a space. Names with more than one possible match are left out.
    """
    names = {name for name in found if isinstance(name, str)}
    absent = [name for name in known if name not in names]
    if not absent:
        return {}
    candidates = group_by(names.difference(known), _simplify)
    return {
        candidates[key][0]: wanted[0]
        for key, wanted in group_by(absent, _simplify).items()
        if len(wanted) == len(candidates.get(key, ())) == 1
    }


def _simplify(name: str) -> str:
    return re.sub(r"[\s_]", "", unicodedata.normalize("NFC", name).casefold())
