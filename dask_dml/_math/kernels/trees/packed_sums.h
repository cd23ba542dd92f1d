// The inner loops of boosting's histograms, for dense blocks with packed gradients.
#pragma once

#include "core/buffer.h"
#include "trees/histograms.h"

namespace dml {

// From its high to its low bits, a *packed sum* has the gradients, the hessians and the count of a
// bin, so a single addition updates all three. `GradientScale` keeps it from overflowing.
class PackedSums {
  public:
    explicit PackedSums(const BinLayout& layout);

    // About how much memory these take.
    static Index count_bytes(const BinLayout& layout);

    // Overwrite a histogram with that of some samples of a tree.
    template <class Int>
    void build_histogram(
        const std::vector<BlockRows>& samples,
        Index tree,
        GradientScale scale,
        View<Int, 2> histogram
    );

  private:
    struct Samples;

    // A narrow feature has 256 sums, so that their places are known at compile time.
    View<uint64_t> get_sums(Index feature) const;

    void add_samples(const DenseBins& bins, Samples samples);
    void add_by_columns(View<const uint8_t, 2> columns, Samples samples);
    void add_by_rows(View<const uint8_t, 2> rows, Index first_feature, Samples samples);
    void add_gathered(View<const uint8_t, 2> rows, Samples samples);
    void add_wide_feature(const DenseBins& bins, Index feature, Samples samples);

    // Add the packed sums to a histogram, or overwrite it with the first ones, and zero them.
    template <class Int>
    void flush(GradientScale scale, bool is_first, View<Int, 2> histogram);

    BinLayout layout_;
    Buffer<uint64_t> sums_;
    Buffer<uint64_t> values_;      // what each of some samples adds to a packed sum
    Buffer<uint8_t, 3> gathered_;  // their bins, by groups of features
};

}  // namespace dml
