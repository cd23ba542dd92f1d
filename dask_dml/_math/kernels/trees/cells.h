// The histograms of a forest's nodes, and those of boosting on sparse data; see cell_sums.h.
//
// Most nodes of a forest's trees have far fewer samples than a histogram has bins, so its
// histograms are *sparse*: they list only the occupied *cells*, and only for the features that the
// node has drawn. A cell is a bin, or for classification a pair of a bin and a class.
//
// A cell is a row of integers, whose sums do not depend on the order of addition. It holds its key
// together with its number of samples, then their weight and, for regression, their weighted
// target. The key is the index of the bin among those of all features, followed by the bits of the
// class. A node's cells are sorted by key.
#pragma once

#include "core/binding.h"
#include "core/checks.h"

namespace dml {

enum CellColumn : Index { KEY_AND_COUNT, WEIGHT, TARGET };

using Cell = View<const int64_t>;
using Cells = View<const int64_t, 2>;

// A faulty worker may send any numbers, and the overflow of a signed integer is undefined.

ALWAYS_INLINE int64_t add_modulo(uint64_t a, uint64_t b) {
    return static_cast<int64_t>(a + b);
}

ALWAYS_INLINE int64_t subtract_modulo(uint64_t a, uint64_t b) {
    return static_cast<int64_t>(a - b);
}

// Sums over some samples.
struct SampleSums {
    int64_t n_samples;
    int64_t weight;
    int64_t target;

    ALWAYS_INLINE void operator+=(SampleSums other) {
        n_samples = add_modulo(n_samples, other.n_samples);
        weight = add_modulo(weight, other.weight);
        target = add_modulo(target, other.target);
    }

    ALWAYS_INLINE SampleSums operator-(SampleSums other) const {
        return {
            subtract_modulo(n_samples, other.n_samples),
            subtract_modulo(weight, other.weight),
            subtract_modulo(target, other.target)
        };
    }
};

// How many bits a cell's class and its number of samples take.
struct CellFormat {
    Index class_bits;  // 0 for regression
    Index count_bits;
    FIELDS(class_bits, count_bits)

    void check() const {
        require(0 <= class_bits && class_bits < 32, "class_bits must be from 0 to 31");
        require(0 < count_bits && count_bits < 64 - class_bits, "count_bits do not fit in a cell");
    }

    ALWAYS_INLINE bool has_classes() const { return class_bits != 0; }

    // The number of cells that a bin can have.
    ALWAYS_INLINE Index n_labels() const { return Index{1} << class_bits; }

    // The number of columns of a cell.
    ALWAYS_INLINE Index width() const { return has_classes() ? WEIGHT + 1 : TARGET + 1; }

    ALWAYS_INLINE Index get_key(Cell cell) const { return cell[KEY_AND_COUNT] >> count_bits; }

    ALWAYS_INLINE Index get_bin(Cell cell) const { return get_key(cell) >> class_bits; }

    ALWAYS_INLINE Index get_label(Cell cell) const { return get_key(cell) & (n_labels() - 1); }

    ALWAYS_INLINE int64_t get_count(Cell cell) const {
        return cell[KEY_AND_COUNT] & ((uint64_t{1} << count_bits) - 1);
    }

    ALWAYS_INLINE SampleSums get_sums(Cell cell) const {
        return {get_count(cell), cell[WEIGHT], has_classes() ? 0 : cell[TARGET]};
    }

    ALWAYS_INLINE void write(View<int64_t> cell, uint64_t key, SampleSums sums) const {
        cell[KEY_AND_COUNT] = add_modulo(key << count_bits, sums.n_samples);
        cell[WEIGHT] = sums.weight;
        if (!has_classes()) {
            cell[TARGET] = sums.target;
        }
    }
};

// See `SparseHistograms` in ensemble/_sparse_histograms.py.
struct SparseHistograms {
    Cells cells;
    View<const int64_t> starts;
    FIELDS(cells, starts)

    void check(Index n_nodes, Index width) const {
        require_shape("cells", cells, {cells.shape(0), width});
        require_shape("starts", starts, {n_nodes + 1});
    }

    Cells get_cells(Index position) const {
        const Index stop = checked_index("starts", starts[position + 1], cells.shape(0) + 1);
        return cells.slice(checked_index("starts", starts[position], stop + 1), stop);
    }
};

// Move some of the `cells` forward to row `first`, and return the row after them.
inline Index move_cells(View<int64_t, 2> moved, View<int64_t, 2> cells, Index first) {
    const Index stop = first + moved.shape(0);
    if (!moved.empty()) {
        std::memmove(
            cells.slice(first, stop).bytes(), moved.bytes(), moved.size() * sizeof(int64_t)
        );
    }
    return stop;
}

// Threads take a forest's nodes in tasks of about this many cells.
constexpr Index TASK_CELLS = 1 << 13;

// Return the first node of each task, and then the number of nodes, given where their cells start.
inline std::vector<Index> divide_into_tasks(View<const int64_t> starts) {
    std::vector<Index> edges = {0};
    for (Index i = 1; i < starts.size(); i++) {
        const bool is_full =
            subtract_modulo(uint64_t(starts[i]), starts[edges.back()]) >= TASK_CELLS;
        if (is_full || i == starts.size() - 1) {
            edges.push_back(i);
        }
    }
    return edges;
}

}  // namespace dml
