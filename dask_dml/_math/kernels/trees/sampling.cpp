#include "trees/sampling.h"

namespace dml {
namespace {

// Replace the indices of rows by their ranks.
void rank_rows(View<uint64_t> rows, uint64_t offset) {
    for (uint64_t& row : rows) {
        row = rank_row(row, offset);
    }
}

// Write which of the rows from `first` on are in a subsample.
void mark_sampled(Subsample subsample, uint64_t first, View<bool> is_sampled) {
    for (Index i = 0; i < is_sampled.size(); i++) {
        is_sampled[i] = subsample.has(first + i);
    }
}

}  // namespace

void bind_sampling(Module& module) {
    module.add_kernel<rank_rows>("rank_rows", "rows, offset");
    module.add_kernel<mark_sampled>("mark_sampled", "subsample, first, is_sampled");
}

}  // namespace dml
