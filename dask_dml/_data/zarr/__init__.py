"""The Zarr format of datasets, models and checkpoints: reading, writing and replacing stores."""
