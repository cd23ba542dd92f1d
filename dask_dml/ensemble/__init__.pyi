from ._forest import RandomForestClassifier as RandomForestClassifier
from ._forest import RandomForestRegressor as RandomForestRegressor
from ._hist_gradient_boosting import (
    HistGradientBoostingClassifier as HistGradientBoostingClassifier,
)
from ._hist_gradient_boosting import HistGradientBoostingRegressor as HistGradientBoostingRegressor
