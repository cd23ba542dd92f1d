"""A process that writes a number to a place whenever it is told to."""

import os

import numpy as np
import pandas as pd
import s3fs  # noqa: F401 - so that no new process has to import it

from dask_dml import ingest
from dask_dml.linear_model import Ridge


def write(action, place, number, is_new):
    table = pd.DataFrame({"x": np.arange(20.0), "shop": f"shop {number}", "y": number})
    if action.startswith("m."):
        Ridge().fit(table[["x"]], table["y"]).save(place, overwrite=not is_new)
    else:
        mode = "append" if action == "append" else "overwrite"
        ingest(table, place, "y", chunks=10, **{mode: not is_new})


def write_forever(pipe, variables):
    os.environ.update(variables)
    write("ingest", "memory://warm.zarr", 0, is_new=True)
    pipe.send("ready")
    while True:
        order = pipe.recv()
        try:
            write(*order)
        except Exception as error:  # noqa: BLE001 - the test judges it
            is_lost = type(error).__name__ == "StoreExistsError"
            pipe.send("StoreExistsError" if is_lost else repr(error))
        else:
            pipe.send("returned")
