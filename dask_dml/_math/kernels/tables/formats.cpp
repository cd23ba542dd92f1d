// The first steps in finding the formats of numbers and times; see parse_text.py.
#include "core/bisect.h"
#include "tables/texts.h"

namespace dml {
namespace {

constexpr Index MAX_BYTES = 63;  // One bit for each of them leaves a last one free.

// See `Vocabulary` in _data/values/parse_text.py.
struct Vocabulary {
    View<const uint64_t> words;
    View<const uint64_t> marks;
    Index max_bytes;
    FIELDS(words, marks, max_bytes)
};

// Sorted keys, behind a table of flags that rules out nearly all others in one step.
class KeySet {
  public:
    explicit KeySet(View<const uint64_t> keys) : keys_(keys) {
        for (Index i = 0; i < keys.size(); i++) {
            may_have_[keys[i] % N_FLAGS] = true;
        }
    }

    ALWAYS_INLINE bool has(uint64_t key) const {
        if (!may_have_[key % N_FLAGS]) {
            return false;
        }
        const Index at = bisect(keys_.size(), [&](Index i) { return keys_[i] < key; });
        return at < keys_.size() && keys_[at] == key;
    }

  private:
    static constexpr uint64_t N_FLAGS = 4096;

    View<const uint64_t> keys_;
    std::array<bool, N_FLAGS> may_have_ = {};
};

// Some bytes of a string.
struct Run {
    Index start;
    Index stop;
};

constexpr uint64_t EACH_BYTE = 0x0101010101010101;

// Return a word that has 1 in place of each byte between two ASCII characters, and otherwise 0.
ALWAYS_INLINE uint64_t mark_between(uint64_t word, uint8_t first, uint8_t last) {
    constexpr uint64_t high_bits = EACH_BYTE << 7;
    const uint64_t low_bits = word & ~high_bits;  // Adding to these never carries to another byte.
    const uint64_t is_from_first = low_bits + high_bits - EACH_BYTE * first;
    const uint64_t is_after_last = low_bits + high_bits - EACH_BYTE * (last + 1);
    return (is_from_first & ~is_after_last & ~word & high_bits) >> 7;
}

// Turn the eight bytes of `mark_between` into eight bits.
ALWAYS_INLINE uint64_t gather_marks(uint64_t marks) {
    return marks * 0x0102040810204080 >> 56;
}

// A short string in lower case, and where its letters are.
class Spelling {
  public:
    explicit Spelling(Text text) : size_(text.size) {
        for (Index start = 0; start < size_; start += WORD_BYTES) {
            const uint64_t word = text.read_word(start);
            const uint64_t letters = mark_between(word | EACH_BYTE * LOWER_CASE, 'a', 'z');
            const uint64_t spaces = mark_between(word, ' ', ' ') | mark_between(word, '\t', '\r');
            const uint64_t lowered = word | letters * LOWER_CASE;
            std::memcpy(&bytes_[start], &lowered, WORD_BYTES);
            letters_ |= gather_marks(letters) << start;
            visible_ |= gather_marks(spaces ^ EACH_BYTE) << start;
        }
        visible_ &= (uint64_t{1} << size_) - 1;
    }

    // The letters d (days) and e (exponent) abound in hashes, so they count only where they make
    // sense: as the only letter, or before a known word.
    bool may_parse(const KeySet& words, const KeySet& marks) const {
        if (letters_ == 0) {
            return true;
        }
        const Run stripped{__builtin_ctzll(visible_), 64 - __builtin_clzll(visible_)};
        const Run first = find_letters(0);
        if (words.has(compute_key(first)) || marks.has(compute_key(stripped))) {
            return true;
        }
        const uint8_t letter = first.stop == first.start + 1 ? bytes_[first.start] : 0;
        if (letter != 'd' && letter != 'e') {
            return false;
        }
        const bool has_more_letters = (letters_ >> first.stop) != 0;
        if (has_more_letters) {
            return words.has(compute_key(find_letters(first.stop)));
        }
        return letter == 'e' ? first.stop < size_ : first.stop == stripped.stop;
    }

  private:
    static constexpr uint8_t LOWER_CASE = 0x20;

    // Return the next run of letters, of which there must be one.
    Run find_letters(Index from) const {
        const Index start = from + __builtin_ctzll(letters_ >> from);
        return {start, start + __builtin_ctzll(~(letters_ >> start))};
    }

    uint64_t compute_key(Run run) const {
        const View<const uint8_t> room(bytes_.data(), {Index{sizeof bytes_}});
        return Text{room.slice(run.start, room.size()), run.stop - run.start}.compute_key();
    }

    std::array<uint8_t, MAX_BYTES + WORD_BYTES> bytes_ = {};
    Index size_;
    uint64_t letters_ = 0;
    uint64_t visible_ = 0;
};

void mark_parsable(Texts texts, const Vocabulary& known, View<bool> may_parse) {
    require_shape("may_parse", may_parse, {texts.size()});
    checked_index("max_bytes", known.max_bytes, MAX_BYTES + 1);
    const KeySet words(known.words);
    const KeySet marks(known.marks);
    for (Index i = 0; i < texts.size(); i++) {
        const Text text = texts[i];
        may_parse[i] = text.size <= known.max_bytes && Spelling(text).may_parse(words, marks);
    }
}

ALWAYS_INLINE bool is_digit(uint8_t byte) {
    return static_cast<uint8_t>(byte - '0') <= 9;
}

// Write a leading zero back if a digit, a point or a comma follows, as in "01067" and "0.5".
ALWAYS_INLINE void keep_leading_zero(Text text, View<uint8_t> pattern) {
    constexpr Index max_bytes_before = 5;  // for a sign and a unit
    for (Index k = 0; k <= max_bytes_before && k + 1 < text.size; k++) {
        if (is_digit(text.room[k])) {
            const uint8_t next = text.room[k + 1];
            const bool is_leading = is_digit(next) || next == '.' || next == ',';
            pattern[k] = text.room[k] == '0' && is_leading ? '0' : '9';
            return;
        }
    }
}

// Replace all other digits with 9, and each string of more than `max_bytes` with an ellipsis.
void write_patterns(Texts texts, Index max_bytes, NewTexts patterns) {
    constexpr uint8_t ellipsis_bytes[] = {0xE2, 0x80, 0xA6};
    const Text ellipsis{{ellipsis_bytes, {3}}, 3};
    require(texts.size() >= 0, "there must be an offset");
    require_shape("patterns.offsets", patterns.offsets, {texts.size() + 1});
    patterns.offsets[0] = 0;
    for (Index i = 0; i < texts.size(); i++) {
        const Text text = texts[i].size > max_bytes ? ellipsis : texts[i];
        patterns.put(i, text);
    }
    for (uint8_t& byte : patterns.data.slice(0, patterns.offsets[texts.size()])) {
        byte = is_digit(byte) ? '9' : byte;
    }
    for (Index i = 0; i < texts.size(); i++) {
        if (texts[i].size <= max_bytes) {
            keep_leading_zero(
                texts[i], patterns.data.slice(patterns.offsets[i], patterns.offsets[i + 1])
            );
        }
    }
}

}  // namespace

void bind_formats(Module& module) {
    module.add_kernel<mark_parsable>("mark_parsable", "texts, known, may_parse");
    module.add_kernel<write_patterns>("write_patterns", "texts, max_bytes, patterns");
}

}  // namespace dml
