// Random subsets of rows, which depend only on a seed and on the rows' indices in the whole
// dataset.
#pragma once

#include "core/binding.h"
#include "trees/bits.h"

namespace dml {

// Return a row's random rank. `offset` is the hash of a seed.
ALWAYS_INLINE uint64_t rank_row(uint64_t row, uint64_t offset) {
    return scramble(row * GOLDEN_RATIO + offset);
}

// See `Subsample` in _math/matrix/sampling.py.
struct Subsample {
    uint64_t offset;
    uint64_t limit;
    FIELDS(offset, limit)

    ALWAYS_INLINE bool has(uint64_t row) const { return rank_row(row, offset) < limit; }
};

}  // namespace dml
