// The strings of an Arrow array, as bytes. They may be a user's, so every offset is checked.
#pragma once

#include <algorithm>

#include "core/binding.h"
#include "core/checks.h"
#include "core/hashing.h"

namespace dml {

constexpr Index WORD_BYTES = 8;

// One string, and the bytes after it that may be read.
struct Text {
    View<const uint8_t> room;
    Index size;

    // Return up to eight bytes from `start` on, padded with zeros. All our targets are
    // little-endian.
    ALWAYS_INLINE uint64_t read_word(Index start) const {
        const Index n_bytes = std::min(size - start, WORD_BYTES);
        uint64_t word = 0;
        if (start + WORD_BYTES > room.size()) {
            for (Index k = 0; k < n_bytes; k++) {
                word |= uint64_t{room[start + k]} << (8 * k);
            }
            return word;
        }
        std::memcpy(&word, room.bytes() + start, WORD_BYTES);
        const uint64_t surplus = ~uint64_t{0} << (4 * n_bytes) << (4 * n_bytes);
        return word & ~surplus;
    }

    // A sum over the words, each salted by its distance from the end. An empty string has one word.
    //
    // Saved models contain these keys, so the function must never change.
    ALWAYS_INLINE uint64_t compute_key() const {
        uint64_t key = scramble(read_word(0) ^ ((size + 1) * GOLDEN_RATIO));
        for (Index start = WORD_BYTES; start < size; start += WORD_BYTES) {
            key += scramble(read_word(start) ^ ((size - start + 1) * GOLDEN_RATIO));
        }
        return key;
    }
};

// See `StringBuffers` in _data/values/texts.py.
struct Texts {
    View<const uint8_t> data;
    View<const int64_t> offsets;
    FIELDS(data, offsets)

    Index size() const { return offsets.size() - 1; }

    ALWAYS_INLINE Text operator[](Index i) const {
        const Index start = offsets[i];
        const Index stop = offsets[i + 1];
        require(0 <= start && start <= stop && stop <= data.size(), "offsets must lie in the data");
        return {data.slice(start, data.size()), stop - start};
    }
};

// Room for strings, which are written one after the other.
struct NewTexts {
    View<uint8_t> data;
    View<int64_t> offsets;
    FIELDS(data, offsets)

    // Write string `i`, once all earlier ones are there.
    ALWAYS_INLINE void put(Index i, Text text) const {
        const Index start = offsets[i];
        require(text.size <= data.size() - start, "the data has no room for the strings");
        const bool is_one_word = text.size <= WORD_BYTES && start + WORD_BYTES <= data.size();
        if (is_one_word) {
            const uint64_t word = text.read_word(0);
            std::memcpy(data.bytes() + start, &word, WORD_BYTES);
        } else {
            std::copy_n(text.room.bytes(), text.size, data.bytes() + start);
        }
        offsets[i + 1] = start + text.size;
    }
};

}  // namespace dml
