from ._als import ALS as ALS
from ._ranking import ranking_metrics as ranking_metrics
