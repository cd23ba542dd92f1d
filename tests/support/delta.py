"""Writes deletion vectors as the Delta protocol describes them, which deltalake does not do."""

import json
import struct
import zlib

from deltalake import DeltaTable

WITH_VECTORS = {"delta.enableDeletionVectors": "true"}
_MAGIC = 1_681_511_377
_ROARING_COOKIE = 12_346


def read_added(folder, version):
    """Return the first "add" action of a commit."""
    lines = (folder / "_delta_log" / f"{version:020}.json").read_text().splitlines()
    return next(action["add"] for action in map(json.loads, lines) if "add" in action)


def delete_rows(folder, added_in, rows):
    """Delete up to 4,096 of the first 65,536 rows of the file that a version added."""
    version = DeltaTable(folder).version() + 1
    bitmap = struct.pack(f"<IIHHI{len(rows)}H", _ROARING_COOKIE, 1, 0, len(rows) - 1, 16, *rows)
    content = struct.pack("<IQI", _MAGIC, 1, 0) + bitmap
    path = folder / f"v{version}" / "deletion_vector_00000000-0000-0000-0000-000000000000.bin"
    path.parent.mkdir()
    checksum = struct.pack(">I", zlib.crc32(content))
    path.write_bytes(struct.pack(">BI", 1, len(content)) + content + checksum)
    vector = {
        "storageType": "u",
        "pathOrInlineDv": path.parent.name + "0" * 20,  # the UUID in Z85
        "offset": 1,
        "sizeInBytes": len(content),
        "cardinality": len(rows),
    }
    added = read_added(folder, added_in)
    actions = [
        {"add": added | {"deletionVector": vector}},
        {"remove": {"path": added["path"], "dataChange": True, "deletionTimestamp": 1}},
    ]
    (folder / "_delta_log" / f"{version:020}.json").write_text("\n".join(map(json.dumps, actions)))
