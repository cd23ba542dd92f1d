// Counts, merges and evicts categories; see `CategoryCounts` in
// _data/encoding/category_counts.py.
#include "tables/target_sums.h"
#include "tables/texts.h"

namespace dml {
namespace {

// The sets of target sums that follow those of the categories.
enum ExtraSet : Index { UNCOUNTED, MISSING, N_EXTRA_SETS };

// See `CountArrays` in _data/encoding/category_counts.py.
template <class Sum>
struct Counts {
    View<const uint64_t> keys;
    Texts names;
    View<const int64_t> counts;
    std::optional<Lines<Sum>> sums;
    FIELDS(keys, names, counts, sums)

    Index size() const { return keys.size(); }

    Index n_entries() const { return sums ? sums->data.size() : 0; }

    void check() const {
        require_shape("names.offsets", names.offsets, {size() + 1});
        require_shape("counts", counts, {size()});
    }

    void check_sets() const {
        check();
        require(!sums || sums->size() == size() + N_EXTRA_SETS, "each set must have its sums");
    }
};

// Room for `Counts`.
template <class Sum>
struct NewCounts {
    View<uint64_t> keys;
    NewTexts names;
    View<int64_t> counts;
    std::optional<NewRows<Sum>> sums;
    FIELDS(keys, names, counts, sums)

    // Require room for so many categories, and the same kind of sums as `source` has.
    void begin(const Counts<Sum>& source, Index n_categories, Index n_entries) const {
        require_shape("room.keys", keys, {n_categories});
        require_shape("room.names.offsets", names.offsets, {n_categories + 1});
        require_shape("room.counts", counts, {n_categories});
        require(sums.has_value() == source.sums.has_value(), "all or none must have sums");
        names.offsets[0] = 0;
        if (sums) {
            require_shape("room.sums.indptr", sums->indptr, {n_categories + N_EXTRA_SETS + 1});
            sums->check(n_entries);
            sums->indptr[0] = 0;
        }
    }

    // Write category `i`, once all earlier ones are there. This leaves out its sums.
    ALWAYS_INLINE void put(Index i, const Counts<Sum>& source, Index position) const {
        keys[i] = source.keys[position];
        names.put(i, source.names[position]);
        counts[i] = source.counts[position];
    }

    ALWAYS_INLINE void copy_sums(Index set, const Counts<Sum>& source, Index position) const {
        if (!sums) {
            return;
        }
        const auto [start, stop] = source.sums->locate(position);
        Index n_entries = sums->indptr[set];
        for (Index at = start; at < stop; at++, n_entries++) {
            sums->indices[n_entries] = source.sums->indices[at];
            sums->data[n_entries] = source.sums->data[at];
        }
        sums->indptr[set + 1] = n_entries;
    }
};

// Return the order of some keys. Hashes are uniform, so their leading bits nearly sort them.
Buffer<int32_t> order_keys(View<const uint64_t> keys) {
    constexpr Index max_inserted = 16;
    const int shift = __builtin_clzll(keys.size() | 1);
    const auto get_bucket = [=](Index i) { return keys[i] >> shift; };
    const auto starts = zeros<int32_t>(static_cast<Index>(UINT64_MAX >> shift) + 2);
    for (Index i = 0; i < keys.size(); i++) {
        starts[get_bucket(i)]++;
    }
    const Index largest = *std::max_element(starts.begin(), starts.end());
    for (Index bucket = 1; bucket < starts.size(); bucket++) {
        starts[bucket] += starts[bucket - 1];
    }
    auto order = empty<int32_t>(keys.size());
    for (Index i = 0; i < keys.size(); i++) {
        order[--starts[get_bucket(i)]] = i;
    }

    const auto is_before = [=](int32_t i, int32_t j) { return keys[i] < keys[j]; };
    if (largest > max_inserted) {
        std::sort(order.begin(), order.end(), is_before);
        return order;
    }
    for (Index i = 1; i < order.size(); i++) {
        for (Index j = i; j > 0 && is_before(order[j], order[j - 1]); j--) {
            std::swap(order[j], order[j - 1]);
        }
    }
    return order;
}

// Sort the categories of a column by key, and add up the target for each of them.
//
// Here, the sums of `column` are a CSC matrix with a row for each of the `codes`.
template <class Sum>
void sort_categories(Counts<Sum> column, View<const int32_t> codes, NewCounts<Sum> room) {
    const Index n_categories = column.size();
    column.check();
    require(n_categories < INT32_MAX - N_EXTRA_SETS, "a batch must have fewer than 2**31 values");
    room.begin(column, n_categories, column.n_entries());
    const auto order = order_keys(column.keys);
    const auto sets = empty<int32_t>(1 + n_categories);  // by code, from -1 on
    sets[0] = n_categories + MISSING;
    for (Index i = 0; i < n_categories; i++) {
        room.put(i, column, order[i]);
        sets[1 + order[i]] = i;
    }
    if (column.sums) {
        pool_rows(*column.sums, codes, sets, *room.sums);
    }
}

// Write the total of set `i` of `left` and set `j` of `right`, without its zeros.
template <class Sum>
void add_sets(Lines<Sum> left, Index i, Lines<Sum> right, Index j, NewRows<Sum> total, Index set) {
    auto [l, left_stop] = left.locate(i);
    auto [r, right_stop] = right.locate(j);
    Index n_entries = total.indptr[set];
    while (l < left_stop || r < right_stop) {
        const Index left_column = l < left_stop ? left.indices[l] : INT64_MAX;
        const Index right_column = r < right_stop ? right.indices[r] : INT64_MAX;
        const Index column = std::min(left_column, right_column);
        const Sum left_sum = left_column == column ? left.data[l++] : 0;
        const Sum right_sum = right_column == column ? right.data[r++] : 0;
        total.indices[n_entries] = column;
        total.data[n_entries] = left_sum + right_sum;
        n_entries += total.data[n_entries] != 0;
    }
    total.indptr[set + 1] = n_entries;
}

// Count the rows of both, and return the number of categories.
template <class Sum>
Index merge_categories(Counts<Sum> left, Counts<Sum> right, NewCounts<Sum> room) {
    left.check_sets();
    right.check_sets();
    room.begin(left, left.size() + right.size(), left.n_entries() + right.n_entries());
    require(left.sums.has_value() == right.sums.has_value(), "all or none must have sums");
    Index i = 0;
    Index j = 0;
    Index n_merged = 0;
    for (; i < left.size() || j < right.size(); n_merged++) {
        const bool has_both = i < left.size() && j < right.size();
        const bool is_in_left = has_both ? left.keys[i] <= right.keys[j] : i < left.size();
        const bool is_in_right = has_both ? right.keys[j] <= left.keys[i] : !is_in_left;
        const Counts<Sum>& source = is_in_left ? left : right;
        const Index position = is_in_left ? i : j;
        room.put(n_merged, source, position);
        if (is_in_left && is_in_right) {
            room.counts[n_merged] = uint64_t(left.counts[i]) + right.counts[j];
            if (room.sums) {
                add_sets(*left.sums, i, *right.sums, j, *room.sums, n_merged);
            }
        } else {
            room.copy_sums(n_merged, source, position);
        }
        i += is_in_left;
        j += is_in_right;
    }
    for (Index extra = 0; extra < N_EXTRA_SETS && room.sums; extra++) {
        add_sets(*left.sums, i + extra, *right.sums, j + extra, *room.sums, n_merged + extra);
    }
    return n_merged;
}

// Write the total of the sets that are not kept, and of the uncounted rows, as one `set`.
template <class Sum>
void pool_evicted(
    Lines<Sum> sums, View<const bool> is_kept, Index n_columns, NewRows<Sum> room, Index set
) {
    const auto totals = zeros<Sum>(n_columns);
    for (Index i = 0; i <= is_kept.size() + UNCOUNTED; i++) {
        const auto [start, stop] = sums.locate(i);
        const bool is_pooled = i == is_kept.size() + UNCOUNTED || !is_kept[i];
        for (Index at = start; at < stop && is_pooled; at++) {
            totals[checked_index("indices", sums.indices[at], n_columns)] += sums.data[at];
        }
    }
    Index n_entries = room.indptr[set];
    for (Index column = 0; column < n_columns; column++) {
        if (totals[column] != 0) {
            room.indices[n_entries] = column;
            room.data[n_entries++] = totals[column];
        }
    }
    room.indptr[set + 1] = n_entries;
}

// Keep some categories, and return their number. The sums have `n_columns`.
template <class Sum>
Index keep_categories(
    Counts<Sum> all, View<const bool> is_kept, Index n_columns, NewCounts<Sum> room
) {
    all.check_sets();
    require_shape("is_kept", is_kept, {all.size()});
    room.begin(all, all.size(), all.n_entries());
    for (Index set = 0; all.sums && set < all.sums->size(); set++) {
        all.sums->locate(set);  // Sets that overlap could overfill the room.
    }
    Index n_kept = 0;
    for (Index i = 0; i < all.size(); i++) {
        if (is_kept[i]) {
            room.put(n_kept, all, i);
            room.copy_sums(n_kept++, all, i);
        }
    }
    if (all.sums) {
        pool_evicted(*all.sums, is_kept, n_columns, *room.sums, n_kept + UNCOUNTED);
        room.copy_sums(n_kept + MISSING, all, all.size() + MISSING);
    }
    return n_kept;
}

// Add one to the count of each row's code. The first count is that of the code -1.
void count_rows(View<const int32_t> codes, View<int64_t> counts) {
    for (Index i = 0; i < codes.size(); i++) {
        counts[checked_index("codes", Index{1} + codes[i], counts.size())]++;
    }
}

// Add the term of each row's code to its hash. The first term is that of the code -1.
void add_to_hashes(View<const int32_t> codes, View<const uint64_t> terms, View<uint64_t> hashes) {
    require_shape("hashes", hashes, {codes.size()});
    for (Index i = 0; i < codes.size(); i++) {
        hashes[i] += terms[checked_index("codes", Index{1} + codes[i], terms.size())];
    }
}

}  // namespace

void bind_counts(Module& module) {
    module.add_constant("N_EXTRA_SETS", N_EXTRA_SETS);
    module.add_kernel<sort_categories<uint32_t>, sort_categories<double>>(
        "sort_categories", "column, codes, room"
    );
    module.add_kernel<merge_categories<uint32_t>, merge_categories<double>>(
        "merge_categories", "left, right, room"
    );
    module.add_kernel<keep_categories<uint32_t>, keep_categories<double>>(
        "keep_categories", "all, is_kept, n_columns, room"
    );
    module.add_kernel<count_rows>("count_rows", "codes, counts");
    module.add_kernel<add_to_hashes>("add_to_hashes", "codes, terms, hashes");
}

}  // namespace dml
