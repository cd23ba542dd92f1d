"""scikit-learn's metrics and scorers, extended to lazy targets and predictions."""

import sklearn.metrics

from dask_dml.metrics._scorer import for_all_rows, get_scorer

accuracy_score = for_all_rows(sklearn.metrics.accuracy_score)
average_precision_score = for_all_rows(sklearn.metrics.average_precision_score)
balanced_accuracy_score = for_all_rows(sklearn.metrics.balanced_accuracy_score)
brier_score_loss = for_all_rows(sklearn.metrics.brier_score_loss)
classification_report = for_all_rows(sklearn.metrics.classification_report)
confusion_matrix = for_all_rows(sklearn.metrics.confusion_matrix)
f1_score = for_all_rows(sklearn.metrics.f1_score)
log_loss = for_all_rows(sklearn.metrics.log_loss)
mean_absolute_error = for_all_rows(sklearn.metrics.mean_absolute_error)
mean_absolute_percentage_error = for_all_rows(sklearn.metrics.mean_absolute_percentage_error)
mean_gamma_deviance = for_all_rows(sklearn.metrics.mean_gamma_deviance)
mean_poisson_deviance = for_all_rows(sklearn.metrics.mean_poisson_deviance)
mean_squared_error = for_all_rows(sklearn.metrics.mean_squared_error)
mean_squared_log_error = for_all_rows(sklearn.metrics.mean_squared_log_error)
mean_tweedie_deviance = for_all_rows(sklearn.metrics.mean_tweedie_deviance)
precision_score = for_all_rows(sklearn.metrics.precision_score)
r2_score = for_all_rows(sklearn.metrics.r2_score)
recall_score = for_all_rows(sklearn.metrics.recall_score)
roc_auc_score = for_all_rows(sklearn.metrics.roc_auc_score)
roc_curve = for_all_rows(sklearn.metrics.roc_curve)
root_mean_squared_error = for_all_rows(sklearn.metrics.root_mean_squared_error)

SCORERS = {name: get_scorer(name) for name in sklearn.metrics.get_scorer_names()}
