// Hashes, factorizes and selects strings.
#include "tables/texts.h"

namespace dml {
namespace {

constexpr int32_t NO_CODE = -1;
// Rows are hashed this many at a time, so that their slots are fetched before they are needed.
constexpr Index TILE_ROWS = 64;

void hash_texts(Texts texts, View<uint64_t> keys) {
    require_shape("keys", keys, {texts.size()});
    for (Index i = 0; i < texts.size(); i++) {
        keys[i] = texts[i].compute_key();
    }
}

// A hash table with open addressing, which numbers strings in the order of their arrival.
class Dictionary {
  public:
    explicit Dictionary(NewTexts distinct) : distinct_(distinct), slots_(MIN_SLOTS, NO_CODE) {
        distinct.offsets[0] = 0;
    }

    Index size() const { return keys_.size(); }

    ALWAYS_INLINE void prefetch_slot(uint64_t key) const {
        __builtin_prefetch(&slots_[key & (slots_.size() - 1)]);
    }

    // Make room for `n` more strings, while at most a quarter of the slots are taken.
    void reserve(Index n) {
        if (4 * (keys_.size() + n) <= slots_.size()) {
            return;
        }
        slots_.assign(4 * slots_.size(), NO_CODE);
        for (Index code = 0; code < size(); code++) {
            find_slot(keys_[code], [](int32_t) { return false; }) = code;
        }
    }

    ALWAYS_INLINE int32_t encode(Text text, uint64_t key) {
        int32_t& slot = find_slot(key, [&](int32_t code) {
            return keys_[code] == key && has_text(code, text);
        });
        if (slot == NO_CODE) {
            slot = size();
            distinct_.put(slot, text);
            keys_.push_back(key);
        }
        return slot;
    }

  private:
    static constexpr Index MIN_SLOTS = 1024;

    template <class IsMatch>
    ALWAYS_INLINE int32_t& find_slot(uint64_t key, IsMatch is_match) {
        const uint64_t mask = slots_.size() - 1;
        uint64_t at = key & mask;
        while (slots_[at] != NO_CODE && !is_match(slots_[at])) {
            at = (at + 1) & mask;
        }
        return slots_[at];
    }

    // Their keys are equal. Among single words of one length, each has a key of its own.
    ALWAYS_INLINE bool has_text(Index code, Text text) const {
        const Index start = distinct_.offsets[code];
        return distinct_.offsets[code + 1] - start == text.size &&
               (text.size <= WORD_BYTES ||
                std::memcmp(distinct_.data.bytes() + start, text.room.bytes(), text.size) == 0);
    }

    NewTexts distinct_;
    std::vector<int32_t> slots_;
    std::vector<uint64_t> keys_;
};

// Write the `distinct` strings, and each string's index among them, or -1. Return their number.
Index factorize_texts(
    Texts texts, View<const bool> is_null, View<int32_t> codes, NewTexts distinct
) {
    const Index n_rows = texts.size();
    require_shape("codes", codes, {n_rows});
    require_shape("distinct.offsets", distinct.offsets, {n_rows + 1});
    require_length_or_empty("is_null", is_null, n_rows);
    require(n_rows <= INT32_MAX, "a partition must have fewer than 2**31 rows");

    Dictionary dictionary(distinct);
    std::array<uint64_t, TILE_ROWS> keys;
    std::array<Index, TILE_ROWS> rows;
    codes.fill(NO_CODE);
    for (Index start = 0; start < n_rows; start += TILE_ROWS) {
        dictionary.reserve(TILE_ROWS);
        Index n_present = 0;
        for (Index i = start; i < std::min(start + TILE_ROWS, n_rows); i++) {
            rows[n_present] = i;
            n_present += is_null.empty() || !is_null[i];  // A branch could not be predicted.
        }
        for (Index k = 0; k < n_present; k++) {
            keys[k] = texts[rows[k]].compute_key();
            dictionary.prefetch_slot(keys[k]);
        }
        for (Index k = 0; k < n_present; k++) {
            codes[rows[k]] = dictionary.encode(texts[rows[k]], keys[k]);
        }
    }
    return dictionary.size();
}

// Copy the strings at some indices.
void take_texts(Texts texts, View<const int64_t> indices, NewTexts taken) {
    require_shape("taken.offsets", taken.offsets, {indices.size() + 1});
    taken.offsets[0] = 0;
    for (Index i = 0; i < indices.size(); i++) {
        taken.put(i, texts[checked_index("indices", indices[i], texts.size())]);
    }
}

// Return the number of bytes of the strings at some indices.
Index measure_texts(Texts texts, View<const int64_t> indices) {
    Index n_bytes = 0;
    for (Index i = 0; i < indices.size(); i++) {
        n_bytes += texts[checked_index("indices", indices[i], texts.size())].size;
    }
    return n_bytes;
}

}  // namespace

void bind_texts(Module& module) {
    module.add_kernel<hash_texts>("hash_texts", "texts, keys");
    module.add_kernel<factorize_texts>("factorize_texts", "texts, is_null, codes, distinct");
    module.add_kernel<take_texts>("take_texts", "texts, indices, taken");
    module.add_kernel<measure_texts>("measure_texts", "texts, indices");
}

}  // namespace dml
