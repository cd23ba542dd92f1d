from ._blockwise import Incremental as Incremental
from ._blockwise import ParallelPostFit as ParallelPostFit
from ._gridded import Gridded as Gridded
