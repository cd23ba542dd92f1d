"""Optimizers, which minimize an objective without knowing how or where it is evaluated.

An `Optimizer` asks for values and derivatives at points. A `Solver` of the engine asks for queries
on blocks, and may drive an optimizer. `docs/background/solvers.md` derives the bounds.

- `protocol`: the ask/tell interface, and the state that all optimizers have;
- `line_search`, `quasi_newton`: backtracking; the L-BFGS history and the Wolfe line search;
- `newton`, `lbfgs`, `gradient_descent`: optimizers for smooth objectives;
- `proximal_newton`, `proximal_lbfgs`: optimizers for objectives with an L1 penalty;
- `l1_quadratic`: the minimum of a quadratic function plus an L1 penalty;
- `gap`, `gap_certificate`: proven bounds on the optimality gap;
- `chain`: one optimizer after another;
- `linear_sums`: the gradients and Gram matrices of blocks, with which linear models answer.
"""
