from ._blockwise import Incremental as Incremental
from ._blockwise import ParallelPostFit as ParallelPostFit
