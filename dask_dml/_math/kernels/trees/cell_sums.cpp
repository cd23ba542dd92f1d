#include "trees/cell_sums.h"

#include <utility>

#include "core/bisect.h"
#include "trees/bits.h"

namespace dml {

CellSums::CellSums(const BinLayout& layout)
    : layout_(layout),
      sums_(zeros<Sums>(layout.total_bins())),
      is_occupied_(zeros<uint64_t>(count_words(layout.total_bins()))) {}

void CellSums::add(
    const std::vector<BlockRows>& samples, Index tree, GradientScale scale, Index first, Index stop
) {
    const View<Sums> sums = sums_;
    const View<uint64_t> is_occupied = is_occupied_;
    const Index first_bin = layout_.offsets[first];
    const Index stop_bin = layout_.offsets[stop];
    const auto add_to_bin = [=](Index bin, Sums added) {
        sums[first_bin + checked_index("bins", bin - first_bin, stop_bin - first_bin)] += added;
        set_bit(is_occupied, bin);
    };

    Sums total = {};
    for (const BlockRows& each : samples) {
        const Block& block = *each.block;
        for (Index position = 0; position < each.rows.size(); position++) {
            const Index i = each.rows[position];
            const auto sample = read_sample(block.contributions[tree], scale, i);
            const Sums added{uint32_t(sample.gradients), uint32_t(sample.hessians), 1, 0};
            total += added;
            if (block.sparse) {
                const View<const uint32_t> bins = block.sparse->row(i);
                const auto is_earlier = [=](Index k) { return bins[k] < first_bin; };
                Index k = first == 0 ? 0 : bisect(bins.size(), is_earlier);
                for (; k < bins.size() && bins[k] < stop_bin; k++) {
                    add_to_bin(bins[k], added);
                }
                continue;
            }
            for (Index feature = first; feature < stop; feature++) {
                const Index bin = layout_.get_bin(block.dense->by_rows[i], feature);
                if (bin != layout_.zero_bins[feature]) {
                    add_to_bin(layout_.offsets[feature] + bin, added);
                }
            }
        }
    }

    if (first == 0 && stop > 0) {
        for (const Sums stored : sums.slice(0, layout_.n_bins(0))) {
            total = total - stored;
        }
        if (total[COUNTS] > 0) {
            add_to_bin(layout_.zero_bins[0], total);
        }
    }
}

Index CellSums::flush(Index first, Index stop, CellFormat format, View<int64_t, 2> cells) {
    const View<Sums> sums = sums_;
    Index n_cells = 0;
    for (Index w = layout_.offsets[first] / WORD_BITS; w < count_words(layout_.offsets[stop]);
         w++) {
        for_each_set_bit(w, std::exchange(is_occupied_[w], 0), [&](Index bin) {
            const Sums cell = std::exchange(sums[bin], Sums{});
            format.write(
                cells[n_cells++], bin, {cell[COUNTS], cell[HESSIANS], int32_t(cell[GRADIENTS])}
            );
        });
    }
    return n_cells;
}

}  // namespace dml
