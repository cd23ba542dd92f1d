// Builds boosting's histograms of sparse data, which list only their occupied cells.
//
// They have the format of a regression forest's, see cells.h, with the hessians as weights and the
// gradients as targets. Zero bins are left out, except that of the first feature, whose cells
// therefore add up to the whole node. The sums must fit in 32 bits.
#pragma once

#include "core/buffer.h"
#include "trees/cells.h"
#include "trees/histograms.h"

namespace dml {

// The cells of the nodes of a level; see `SparseHistograms` in ensemble/_sparse_histograms.py.
template <class Integer>
struct LevelCells {
    View<Integer, 2> cells;
    View<Integer> starts;
    Index count_bits;
    FIELDS(cells, starts, count_bits)

    CellFormat format() const { return {0, count_bits}; }

    SparseHistograms histograms() const { return {cells, starts}; }

    void check(Index n_nodes) const {
        format().check();
        histograms().check(n_nodes, format().width());
    }
};

class CellSums {
  public:
    // The sums of a bin, by `HistogramRow`, so that a single addition updates all three.
    using Sums = uint32_t __attribute__((vector_size(16)));

    explicit CellSums(const BinLayout& layout);

    static Index count_bytes(const BinLayout& layout) { return layout.total_bins() * sizeof(Sums); }

    // Add some samples of a tree to the bins of the features from `first` up to `stop`.
    void add(
        const std::vector<BlockRows>& samples,
        Index tree,
        GradientScale scale,
        Index first,
        Index stop
    );

    // Move those features' sums to `cells`, which has a row for each of their bins. Return how many
    // rows that takes.
    Index flush(Index first, Index stop, CellFormat format, View<int64_t, 2> cells);

  private:
    BinLayout layout_;
    Buffer<Sums> sums_;
    Buffer<uint64_t> is_occupied_;
};

}  // namespace dml
