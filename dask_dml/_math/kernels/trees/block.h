// The arrays of a block of samples while trees are grown on it.
//
// The kernels check the shapes of these arrays. They rely on the bins and on the indices of the
// samples, which only other kernels write.
#pragma once

#include "trees/layout.h"

namespace dml {

// A node's samples form two groups: those that were drawn to train its tree, and the others.
enum Group : Index { IN_BAG, OUT_OF_BAG, N_GROUPS };
// The ends of a span.
enum End : Index { START, STOP, N_ENDS };

// One feature of dense binned data.
struct DenseColumn {
    View<const uint8_t> bytes;  // from the first sample's bin on
    Index row_stride;
    Index high_byte_offset;  // from the low byte of a wide feature's bin

    template <bool is_wide>
    ALWAYS_INLINE Index get_bin(Index row) const {
        const Index at = row * row_stride;
        return is_wide ? bytes[at] + NARROW_BINS * bytes[at + high_byte_offset] : bytes[at];
    }
};

struct DenseBins {
    View<const uint8_t, 2> by_rows;  // shape (n, width)
    // Its transpose, in which one feature is faster to read, if there is memory for that.
    std::optional<View<const uint8_t, 2>> by_columns;
    FIELDS(by_rows, by_columns)

    DenseColumn column(const BinLayout& layout, Index feature) const {
        const View<const uint8_t> bytes = by_columns.value_or(by_rows).flat();
        const Index row_stride = by_columns ? 1 : by_rows.shape(1);
        const Index byte_stride = by_columns ? by_rows.shape(0) : 1;
        const Index start = std::min(layout.first_byte(feature) * byte_stride, bytes.size());
        return {bytes.slice(start, bytes.size()), row_stride, byte_stride};
    }
};

// The stored values of one feature of sparse binned data. Other samples are in its zero bin.
struct SparseColumn {
    View<const int32_t> rows;
    View<const uint8_t> bins;
};

// Sparse binned data, both as a CSR and as a CSC matrix. The XOR with the zero bin is undone.
struct SparseBins {
    View<const int64_t> row_starts;
    View<const uint32_t> row_bins;  // numbered as in a histogram, and ascending in each row
    View<const int64_t> column_starts;
    View<const int32_t> column_rows;
    View<const uint8_t> column_bins;
    FIELDS(row_starts, row_bins, column_starts, column_rows, column_bins)

    ALWAYS_INLINE View<const uint32_t> row(Index i) const {
        return row_bins.slice(row_starts[i], row_starts[i + 1]);
    }

    SparseColumn column(Index feature) const {
        const Index start = column_starts[feature];
        const Index stop = column_starts[feature + 1];
        return {column_rows.slice(start, stop), column_bins.slice(start, stop)};
    }
};

// Which samples of a block are in which node.
struct Partition {
    // For each tree, the indices of the samples, ordered so that those of a node are adjacent.
    // Those of its in-bag samples ascend, until it is split.
    View<int32_t, 2> sample_indices;
    // Row `[node, group]` has the ends of a group's samples in the flattened `sample_indices`.
    View<int64_t, 3> spans;
    FIELDS(sample_indices, spans)

    Index n_trees() const { return sample_indices.shape(0); }

    Index n_samples() const { return sample_indices.shape(1); }

    // Return the indices of a node's samples.
    View<int32_t> samples(Index node_id, Group group) const {
        const View<int64_t> span = spans[checked_index("nodes", node_id, spans.shape(0))][group];
        const Index start = span[START];
        const Index stop = span[STOP];
        const bool is_inside = 0 <= start && start <= stop && stop <= sample_indices.size();
        require(is_inside && stop - start <= n_samples(), "a node has no valid span of samples");
        return sample_indices.flat().slice(start, stop);
    }

    void check() const { require_shape("spans", spans, {spans.shape(0), N_GROUPS, N_ENDS}); }
};

// See `BlockArrays` in ensemble/_block_state.py.
struct Block {
    Partition partition;
    // For each tree, what the samples contribute. For boosting, that is their gradients and
    // hessians, shape (trees, 2 n). For forests, it is their numbers of draws, shape (trees, n).
    View<const int32_t, 2> contributions;
    // A block has exactly one of these.
    std::optional<DenseBins> dense;
    std::optional<SparseBins> sparse;
    FIELDS(partition, contributions, dense, sparse)

    Index n_samples() const { return partition.n_samples(); }

    // Require that the partition and the bins fit together, and fit the layout.
    void check(const BinLayout& layout) const {
        const Index n = n_samples();
        partition.check();
        require(dense.has_value() != sparse.has_value(), "a block must be dense or sparse");
        if (dense) {
            require_shape("by_rows", dense->by_rows, {n, layout.width()});
            if (dense->by_columns) {
                require_shape("by_columns", *dense->by_columns, {layout.width(), n});
            }
            return;
        }
        require(layout.n_narrow == layout.n_features(), "sparse features must be narrow");
        require_shape("row_starts", sparse->row_starts, {n + 1});
        require_shape("column_starts", sparse->column_starts, {layout.n_features() + 1});
        const Index n_stored = sparse->column_starts[layout.n_features()];
        require_shape("row_bins", sparse->row_bins, {sparse->row_starts[n]});
        require_shape("column_rows", sparse->column_rows, {n_stored});
        require_shape("column_bins", sparse->column_bins, {n_stored});
    }
};

}  // namespace dml
