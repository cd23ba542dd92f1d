// A node's histogram in a slot of the pool, as the search for splits reads it.
#pragma once

#include "trees/cell_sums.h"

namespace dml {

// The histogram of dense data.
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
    View<Int, 2> slot_;
    const BinLayout& layout_;
};

// The histogram of sparse data, whose zero bins are filled in only as they are read.
//
// Most nodes occupy few bins. Their slot then has a *list*: the sums of `Node::n_listed` bins at
// its start, and their indices at the end of its counts. So they never touch all bins.
template <class Int>
class SparseSlot {
  public:
    // `scratch` has room for the bins of any one feature.
    SparseSlot(View<Int, 2> slot, const BinLayout& layout, Index n_listed, View<Int, 2> scratch)
        : slot_(slot),
          layout_(layout),
          is_list_(n_listed > 0),
          sums_(slot, 0, is_list_ ? n_listed : slot.shape(1)),
          listed_bins_(slot[COUNTS].slice(slot.shape(1) - n_listed, slot.shape(1))),
          scratch_(scratch) {}

    // Return the `n_listed` of a histogram with so many cells; 0 if it should have all bins.
    static Index choose_length(Index n_cells, const BinLayout& layout) {
        constexpr Index min_bins_per_listed = 4;
        return min_bins_per_listed * n_cells <= layout.total_bins() ? n_cells : 0;
    }

    void assign(Cells cells, CellFormat format) const {
        if (!is_list_) {
            slot_.fill(0);
        }
        for (Index k = 0; k < cells.shape(0); k++) {
            const Index bin = checked_index("cells", format.get_bin(cells[k]), slot_.shape(1));
            const SampleSums sums = format.get_sums(cells[k]);
            const Index at = is_list_ ? k : bin;
            sums_.gradients[at] = sums.target;
            sums_.hessians[at] = sums.weight;
            sums_.counts[at] = sums.n_samples;
            if (is_list_) {
                listed_bins_[k] = bin;
            }
        }
    }

    // The cells are those of some of this node's samples.
    void subtract(Cells cells, CellFormat format) const {
        Index position = 0;
        for (Index k = 0; k < cells.shape(0); k++) {
            const Index bin = checked_index("cells", format.get_bin(cells[k]), slot_.shape(1));
            while (position < listed_bins_.size() - 1 && listed_bins_[position] < bin) {
                position++;
            }
            const SampleSums negated = SampleSums{} - format.get_sums(cells[k]);
            sums_.add(
                is_list_ ? position : bin, {negated.target, negated.weight, negated.n_samples}
            );
        }
    }

    IntegerSums<int64_t> total() {
        const auto [start, stop] = locate(0);
        return Bins<Int>(slot_, start, stop).total();
    }

    // As for a `DenseSlot`. Features must be read in ascending order.
    std::optional<Bins<Int>> read(Index feature, IntegerSums<int64_t> total, double min_samples) {
        const auto [start, stop] = locate(feature);
        const Index zero_bin = layout_.zero_bins[feature];
        // A list lacks the zero bin, except for the first feature, which need not be ruled out.
        Int n_outside = is_list_ ? 0 : wrapping_subtract(Int{0}, sums_.counts[start + zero_bin]);
        for (const Int count : sums_.counts.slice(start, stop)) {
            n_outside = wrapping_add(n_outside, count);
        }
        if (n_outside < min_samples) {
            return std::nullopt;
        }
        const Bins<Int> bins =
            is_list_ ? expand(feature, start, stop) : Bins<Int>(slot_, start, stop);
        bins.complete(zero_bin, total);
        return bins;
    }

  private:
    // Return where a feature's sums start and stop.
    std::pair<Index, Index> locate(Index feature) {
        const Index first_bin = layout_.offsets[feature];
        const Index stop_bin = layout_.offsets[feature + 1];
        if (!is_list_) {
            return {first_bin, stop_bin};
        }
        while (position_ < listed_bins_.size() && listed_bins_[position_] < first_bin) {
            position_++;
        }
        Index stop = position_;
        while (stop < listed_bins_.size() && listed_bins_[stop] < stop_bin) {
            stop++;
        }
        return {position_, stop};
    }

    Bins<Int> expand(Index feature, Index start, Index stop) const {
        const Bins<Int> bins(scratch_, 0, layout_.n_bins(feature));
        bins.gradients.fill(0);
        bins.hessians.fill(0);
        bins.counts.fill(0);
        for (Index k = start; k < stop; k++) {
            const Index bin = listed_bins_[k] - layout_.offsets[feature];
            const IntegerSums<Int> sums = sums_[k];
            bins.add(
                checked_index("cells", bin, bins.size()),
                {sums.gradients, sums.hessians, sums.count}
            );
        }
        return bins;
    }

    View<Int, 2> slot_;
    const BinLayout& layout_;
    bool is_list_;
    Bins<Int> sums_;
    View<Int> listed_bins_;
    View<Int, 2> scratch_;
    Index position_ = 0;  // in the list, of the feature that was read last
};

}  // namespace dml
