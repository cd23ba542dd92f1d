"""Export of fitted pipelines to ONNX and SQL.

`pipelines`, `models`, `transformers` and `vectorizer` describe the steps of a pipeline as
`expressions` of its raw columns. `to_onnx` and `to_sql` translate those expressions, and know
nothing of estimators. `check` compares their results, which `runtimes` computes, with Python's.
"""
