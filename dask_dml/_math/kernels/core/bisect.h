// A binary search over indices, since read-only views have no iterators.
#pragma once

#include "core/view.h"

namespace dml {

// Return how many of the first `n` indices fulfill a condition that holds only up to some point.
template <class Condition>
ALWAYS_INLINE Index bisect(Index n, Condition is_before) {
    Index start = 0;
    for (Index stop = n; start < stop;) {
        const Index middle = (start + stop) / 2;
        const bool is_passed = is_before(middle);
        start = is_passed ? middle + 1 : start;
        stop = is_passed ? stop : middle;
    }
    return start;
}

}  // namespace dml
