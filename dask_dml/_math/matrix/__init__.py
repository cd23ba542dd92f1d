"""Operations on a block's feature matrix, whether it is dense, sparse or categorical.

`operations` converts, slices, stacks and multiplies matrices in any of these formats. `categorical`
stores categorical features as codes, without materializing their one-hot encoding.
"""
