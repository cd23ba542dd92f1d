// The hash function of splitmix64, as in _utils/splitmix.py.
#pragma once

#include "core/view.h"

namespace dml {

constexpr uint64_t GOLDEN_RATIO = 0x9E3779B97F4A7C15;

ALWAYS_INLINE uint64_t scramble(uint64_t bits) {
    bits = (bits ^ (bits >> 30)) * 0xBF58476D1CE4E5B9;
    bits = (bits ^ (bits >> 27)) * 0x94D049BB133111EB;
    return bits ^ (bits >> 31);
}

// Hash 64 bits.
ALWAYS_INLINE uint64_t mix_bits(uint64_t bits) {
    return scramble(bits * GOLDEN_RATIO);
}

}  // namespace dml
