from ._estimators import TorchClassifier as TorchClassifier
from ._estimators import TorchRegressor as TorchRegressor
