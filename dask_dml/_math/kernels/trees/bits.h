// Bitsets. Bit b of a bitset is bit `b % 64` of its word `b / 64`.
#pragma once

#include "core/hashing.h"

namespace dml {

constexpr Index WORD_BITS = 64;
constexpr uint64_t ALL_BITS = ~uint64_t{0};

// Return how many words a bitset of `n_bits` has.
ALWAYS_INLINE Index count_words(Index n_bits) {
    return (n_bits + WORD_BITS - 1) / WORD_BITS;
}

ALWAYS_INLINE bool has_bit(View<const uint64_t> bitset, uint64_t index) {
    return (bitset[index / WORD_BITS] >> (index % WORD_BITS)) & 1;
}

ALWAYS_INLINE void set_bit(View<uint64_t> bitset, uint64_t index) {
    bitset[index / WORD_BITS] |= uint64_t{1} << (index % WORD_BITS);
}

ALWAYS_INLINE void flip_bit(View<uint64_t> bitset, uint64_t index) {
    bitset[index / WORD_BITS] ^= uint64_t{1} << (index % WORD_BITS);
}

// Call `visit` with the index of each set bit of word number `w` of a bitset, in ascending order.
template <class Visit>
ALWAYS_INLINE void for_each_set_bit(Index w, uint64_t word, Visit visit) {
    for (; word != 0; word &= word - 1) {  // This clears the lowest set bit.
        visit(WORD_BITS * w + __builtin_ctzll(word));
    }
}

// Fill the bitset of a numeric split, which sends the bins from 1 to `last` to the left.
inline void send_left_up_to(View<uint64_t> bitset, Index last, bool is_missing_left) {
    const Index last_word = last / WORD_BITS;
    for (Index word = 0; word < bitset.size(); word++) {
        bitset[word] = word < last_word ? ALL_BITS : 0;
    }
    bitset[last_word] = ALL_BITS >> (WORD_BITS - 1 - last % WORD_BITS);
    if (!is_missing_left) {
        flip_bit(bitset, 0);  // the bin of missing values
    }
}

}  // namespace dml
