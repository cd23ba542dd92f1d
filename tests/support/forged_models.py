"""Small model files that ask for a lot of memory. Their checksums are valid.

Each forgery changes a saved `LogisticRegression` in a folder, and returns the path to load.
"""

import json
import struct
import zipfile
from functools import partial

import google_crc32c
import numpy as np
import zarr

from dask_dml._data.zarr.chunks import write_arrays
from dask_dml._data.zarr.locations import resolve_location
from dask_dml._data.zarr.store import read_manifest, write_manifest


def zip_folder(folder, replaced=None, method=zipfile.ZIP_DEFLATED):
    files = filter(lambda file: file.is_file(), folder.rglob("*"))
    members = {file.relative_to(folder).as_posix(): file.read_bytes() for file in files}
    path = folder.with_suffix(".zip")
    with zipfile.ZipFile(path, "w", method) as archive:
        for name, content in (members | (replaced or {})).items():
            archive.writestr(name, content)
    return path


def edit_manifest(folder, section, **entries):
    location = resolve_location(folder)
    manifest = read_manifest(location)
    manifest[section] |= entries
    write_manifest(location.store, manifest)
    return folder


def edit_coef(folder, **entries):
    path = folder / "coef" / "zarr.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | entries))
    return edit_manifest(folder, "arrays", coef=google_crc32c.value(path.read_bytes()))


def replace_coef(folder, values, compress=False):
    group = zarr.open_group(folder)
    del group["coef"]
    write_arrays(group, {"coef": values}, compress)
    edit_manifest(folder, "sums", coef=google_crc32c.value(values.tobytes()))
    return edit_coef(folder)


def large_member(name, folder, n_bytes):
    return zip_folder(folder, {name: b" " * n_bytes})


def understated_size(method, folder, n_bytes):
    path = zip_folder(folder, {"coef/c/0/0": bytes(n_bytes)}, method)
    path.write_bytes(path.read_bytes().replace(struct.pack("<I", n_bytes), struct.pack("<I", 20)))
    return path


def many_chunks(folder, n_bytes):
    return zip_folder(folder, {f"coef/c/{row}/0": bytes(n_bytes // 100) for row in range(100)})


def many_json_values(folder, n_bytes):
    return zip_folder(folder, {"zarr.json": b"[" + b"[]," * (n_bytes // 64) + b"0]"})


def consistent_zeros(folder, n_bytes):
    replace_coef(folder, np.zeros((1, n_bytes // 8)))
    return zip_folder(edit_manifest(folder, "attributes", n_features=n_bytes // 8))


def compressed_chunk(folder, n_bytes):
    return replace_coef(folder, np.zeros(n_bytes // 8), compress=True)


def absent_chunks(folder, n_bytes):
    replace_coef(folder, np.full(1000, "a", object))
    return edit_coef(folder, shape=[n_bytes // 8])


def overstated_chunk(folder, n_bytes):
    grid = {"name": "regular", "configuration": {"chunk_shape": [1, n_bytes // 8]}}
    return edit_coef(folder, chunk_grid=grid)


def overstated_strings(folder, n_bytes):
    replace_coef(folder, np.array(["a"], object))
    count = struct.pack("<I", n_bytes // 8)
    (folder / "coef/c/0").write_bytes(count + struct.pack("<I", google_crc32c.value(count)))
    return folder


def wide_dtype(folder, n_bytes):
    return edit_manifest(folder, "dtypes", intercept=f"({n_bytes // 8},)f8")


def wide_inline_array(folder, n_bytes):
    return edit_manifest(folder, "attributes", coef={"inline": [f"S{n_bytes}", [1], ["a"]]})


def wide_index(folder, n_bytes):
    index = {"object": ["Index", {"data": ["a"], "dtype": f"S{n_bytes}"}]}
    return edit_manifest(folder, "attributes", coef=index)


def wide_classes(folder, n_bytes):
    classes = {"dtype": f"S{n_bytes // 3}", "values": ["a", "b", "c"]}
    return edit_manifest(folder, "attributes", classes=classes)


def one_long_string(folder, n_bytes):
    return edit_manifest(folder, "attributes", coef=["a" * (n_bytes // 4000)] + [""] * 1000)


def repeated_array(folder, n_bytes):
    replace_coef(folder, np.zeros(n_bytes // 8000))
    return edit_manifest(folder, "attributes", coef=[{"array": "coef"}] * 1000)


def empty_rows(folder, n_bytes):
    rows = {"inline": ["f8", [n_bytes // 128, 0], []]}
    return edit_manifest(folder, "attributes", coef={"tuple": rows})


FORGERIES = {
    "large_manifest": partial(large_member, "zarr.json"),
    "large_metadata": partial(large_member, "coef/zarr.json"),
    "large_chunk": partial(large_member, "coef/c/0/0"),
    "understated_deflate": partial(understated_size, zipfile.ZIP_DEFLATED),
    "understated_bzip2": partial(understated_size, zipfile.ZIP_BZIP2),
} | {
    forge.__name__: forge
    for forge in (
        many_chunks,
        many_json_values,
        consistent_zeros,
        compressed_chunk,
        absent_chunks,
        overstated_chunk,
        overstated_strings,
        wide_dtype,
        wide_inline_array,
        wide_index,
        wide_classes,
        one_long_string,
        repeated_array,
        empty_rows,
    )
}
