"""Fits `implicit` on the task in a .npz file, and replaces the file with the results."""

import sys
import time

import numpy as np
from implicit.als import AlternatingLeastSquares
from scipy.sparse import csr_matrix
from threadpoolctl import threadpool_limits

if __name__ == "__main__":
    with np.load(sys.argv[1]) as task:
        users = task["users"]
        items = task["items"]
        settings = task["settings"]
    n_factors, regularization, alpha, iterations, n_ranked, k = settings
    matrix = csr_matrix((np.ones(len(users), np.float32), (users, items)))
    # One thread, since waiting threads would add to its CPU time.
    with threadpool_limits(1):
        model = AlternatingLeastSquares(
            int(n_factors),
            regularization,
            alpha,
            iterations=int(iterations),
            num_threads=1,
            random_state=0,
        )
        start_s = time.process_time()
        model.fit(matrix, show_progress=False)
        fitted_s = time.process_time()
        ranked = np.arange(int(n_ranked))
        best, _ = model.recommend(ranked, matrix[ranked], int(k))
    np.savez(
        sys.argv[1],
        best=best,
        user_factors=model.user_factors,
        item_factors=model.item_factors,
        fit_s=fitted_s - start_s,
        rank_s=time.process_time() - fitted_s,
    )
