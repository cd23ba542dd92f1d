"""scikit-learn's metrics and scorers, extended to lazy targets and predictions."""

import sklearn.metrics

from dask_dml.metrics._scorer import accept_lazy_inputs, get_scorer

accuracy_score = accept_lazy_inputs(sklearn.metrics.accuracy_score)
average_precision_score = accept_lazy_inputs(sklearn.metrics.average_precision_score)
balanced_accuracy_score = accept_lazy_inputs(sklearn.metrics.balanced_accuracy_score)
brier_score_loss = accept_lazy_inputs(sklearn.metrics.brier_score_loss)
classification_report = accept_lazy_inputs(sklearn.metrics.classification_report)
confusion_matrix = accept_lazy_inputs(sklearn.metrics.confusion_matrix)
f1_score = accept_lazy_inputs(sklearn.metrics.f1_score)
log_loss = accept_lazy_inputs(sklearn.metrics.log_loss)
mean_absolute_error = accept_lazy_inputs(sklearn.metrics.mean_absolute_error)
mean_absolute_percentage_error = accept_lazy_inputs(sklearn.metrics.mean_absolute_percentage_error)
mean_gamma_deviance = accept_lazy_inputs(sklearn.metrics.mean_gamma_deviance)
mean_poisson_deviance = accept_lazy_inputs(sklearn.metrics.mean_poisson_deviance)
mean_squared_error = accept_lazy_inputs(sklearn.metrics.mean_squared_error)
mean_squared_log_error = accept_lazy_inputs(sklearn.metrics.mean_squared_log_error)
mean_tweedie_deviance = accept_lazy_inputs(sklearn.metrics.mean_tweedie_deviance)
precision_score = accept_lazy_inputs(sklearn.metrics.precision_score)
r2_score = accept_lazy_inputs(sklearn.metrics.r2_score)
recall_score = accept_lazy_inputs(sklearn.metrics.recall_score)
roc_auc_score = accept_lazy_inputs(sklearn.metrics.roc_auc_score)
roc_curve = accept_lazy_inputs(sklearn.metrics.roc_curve)
root_mean_squared_error = accept_lazy_inputs(sklearn.metrics.root_mean_squared_error)

SCORERS = {name: get_scorer(name) for name in sklearn.metrics.get_scorer_names()}
