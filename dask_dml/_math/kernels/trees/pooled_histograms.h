// A node's histogram in a slot of the pool, as the search for splits reads it.
#pragma once

#include "trees/cell_sums.h"

namespace dml {

// The cells of a node of sparse data; see cell_sums.h.
struct NodeCells {
    Cells cells;
    CellFormat format;

    Index size() const { return cells.shape(0); }

    Index get_bin(Index k) const { return format.get_bin(cells[k]); }

    // `sign` is 1 or -1.
    IntegerSums<int64_t> get_sums(Index k, uint64_t sign) const {
        const SampleSums sums = format.get_sums(cells[k]);
        const auto apply = [=](int64_t sum) { return static_cast<int64_t>(sign * sum); };
        return {apply(sums.target), apply(sums.weight), apply(sums.n_samples)};
    }
};

// A slot that has the sums of all bins.
template <class Int>
class DenseSlot {
  public:
    DenseSlot(View<Int, 2> slot, const BinLayout& layout) : slot_(slot), layout_(layout) {}

    void subtract(View<Int, 2> other) const {
        const View<Int> sums = slot_.flat();
        const View<Int> subtracted = other.flat();
        for (Index i = 0; i < sums.size(); i++) {
            sums[i] = wrapping_subtract(sums[i], subtracted[i]);
        }
    }

    void subtract(NodeCells cells) const { add(cells, -1); }

    void assign(NodeCells cells) const {
        slot_.fill(0);
        add(cells, 1);
    }

    // Every sample is in exactly one bin of the first feature.
    IntegerSums<int64_t> total() const { return Bins<Int>(slot_, layout_, 0).total(); }

    // Return a feature's bins, unless fewer than `min_samples` lie outside its zero bin.
    std::optional<Bins<Int>> read(Index feature, IntegerSums<int64_t> total, double min_samples) {
        const Bins<Int> bins(slot_, layout_, feature);
        if (bins.counts[layout_.zero_bins[feature]] > total.count - min_samples) {
            return std::nullopt;
        }
        return bins;
    }

  private:
    void add(const NodeCells cells, Index sign) const {
        const BinLayout layout = layout_;
        const Bins<Int> bins(slot_, 0, layout.total_bins());
        IntegerSums<int64_t> total;
        for (Index k = 0; k < cells.size() && cells.get_bin(k) < layout.n_bins(0); k++) {
            total.add(cells.get_sums(k, sign));
        }
        Index k = 0;
        for (Index feature = 0; feature < layout.n_features(); feature++) {
            IntegerSums<int64_t> zeros = total;
            for (; k < cells.size() && cells.get_bin(k) < layout.offsets[feature + 1]; k++) {
                const Index bin = checked_index("cells", cells.get_bin(k), bins.size());
                bins.add(bin, cells.get_sums(k, sign));
                zeros.add(cells.get_sums(k, -sign));
            }
            bins.add(layout.offsets[feature] + layout.zero_bins[feature], zeros);
        }
    }

    View<Int, 2> slot_;
    const BinLayout& layout_;
};

// A slot for a node of sparse data that occupies few bins, as most do.
//
// It lists the sums of `Node::n_listed` cells at its start, and their bins at the end of its
// counts. So no step touches all bins.
template <class Int>
class ListSlot {
  public:
    // `scratch` has room for the bins of any one feature.
    ListSlot(View<Int, 2> slot, const BinLayout& layout, Index n_listed, View<Int, 2> scratch)
        : slot_(slot),
          layout_(layout),
          sums_(slot, 0, checked_index("n_listed", n_listed, slot.shape(1) / 2 + 1)),
          bins_(slot[COUNTS].slice(slot.shape(1) - n_listed, slot.shape(1))),
          scratch_(scratch) {}

    // Return the `n_listed` of a node; 0 if it should get a `DenseSlot`.
    static Index choose_length(NodeCells cells, const BinLayout& layout) {
        constexpr Index min_bins_per_cell = 4;
        return min_bins_per_cell * cells.size() <= layout.total_bins() ? cells.size() : 0;
    }

    void assign(NodeCells cells) const {
        for (Index k = 0; k < cells.size(); k++) {
            const IntegerSums<int64_t> sums = cells.get_sums(k, 1);
            bins_[k] = checked_index("cells", cells.get_bin(k), slot_.shape(1));
            sums_.gradients[k] = sums.gradients;
            sums_.hessians[k] = sums.hessians;
            sums_.counts[k] = sums.count;
        }
    }

    // The cells are those of some of this node's samples.
    void subtract(NodeCells cells) const {
        Index position = 0;
        for (Index k = 0; k < cells.size(); k++) {
            while (position < bins_.size() - 1 && bins_[position] < cells.get_bin(k)) {
                position++;
            }
            sums_.add(position, cells.get_sums(k, -1));
        }
    }

    IntegerSums<int64_t> total() const {
        return Bins<Int>(slot_, 0, skip_below(layout_.offsets[1], 0)).total();
    }

    // As for a `DenseSlot`. Features must be read in ascending order.
    std::optional<Bins<Int>> read(Index feature, IntegerSums<int64_t> total, double min_samples) {
        const Index first_bin = layout_.offsets[feature];
        const Index start = skip_below(first_bin, position_);
        Int n_samples = 0;
        for (position_ = start; is_below(layout_.offsets[feature + 1], position_); position_++) {
            n_samples = wrapping_add(n_samples, sums_.counts[position_]);
        }
        if (n_samples < min_samples) {
            return std::nullopt;
        }

        const Bins<Int> bins(scratch_, 0, layout_.n_bins(feature));
        bins.gradients.fill(0);
        bins.hessians.fill(0);
        bins.counts.fill(0);
        for (Index k = start; k < position_; k++) {
            const auto [gradients, hessians, count] = sums_[k];
            const Index bin = checked_index("cells", bins_[k] - first_bin, bins.size());
            bins.add(bin, {gradients, hessians, count});
        }
        bins.complete(layout_.zero_bins[feature], total);
        return bins;
    }

  private:
    bool is_below(Index bin, Index position) const {
        return position < bins_.size() && bins_[position] < bin;
    }

    Index skip_below(Index bin, Index position) const {
        while (is_below(bin, position)) {
            position++;
        }
        return position;
    }

    View<Int, 2> slot_;
    const BinLayout& layout_;
    Bins<Int> sums_;
    View<Int> bins_;
    View<Int, 2> scratch_;
    Index position_ = 0;  // after the cells of the feature that was read last
};

}  // namespace dml
