# The C++ sources document the kernels. Every array must be C-ordered and have exactly its dtype.

from typing import Literal

import numpy as np
from numpy.typing import NDArray

from dask_dml._numerics.loss.compiled import CompiledLoss, TermArrays
from dask_dml._utils.typing import Array

INSTRUCTION_SET: Literal["avx2", "baseline"]
SOURCE_DIGEST: int

def supports_avx2() -> bool: ...

# loss/losses.cpp

MAX_RAW_PREDICTION: int
SQUARED_LOSS: int
LOGISTIC_LOSS: int
MULTINOMIAL_LOSS: int
POISSON_LOSS: int
GAMMA_LOSS: int
TWEEDIE_LOSS: int
SQUARED_HINGE_LOSS: int
SQUARED_EPSILON_INSENSITIVE_LOSS: int
HUBER_LOSS: int

def evaluate_loss(
    loss: CompiledLoss, raw_prediction: Array, target: Array, terms: TermArrays
) -> None: ...

# matrix/moments.cpp

LANES: int
SUM: int
SUM_SQUARES: int
MINIMUM: int
MAXIMUM: int

def add_columns(X: NDArray[np.floating], weight: Array, batch_rows: int, sums: Array) -> None: ...

# matrix/products.cpp

def add_product(left: Array, panels: Array, out: Array) -> None: ...
def center_and_mirror(upper: Array, half: Array, center: Array) -> None: ...

# matrix/, the rest

# linear/

# cluster/ and recommendation/

# trees/, for growing them

# trees/, for forests and predictions
