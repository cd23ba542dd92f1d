// Views of C-ordered arrays, which carry their shape.
//
// Indices are checked only in a build with assertions, such as that of `make test-sanitizers`. So a
// kernel begins with `require_shape` for each array whose shape must fit another's, and passes the
// indices that it reads from a user's data or from a saved model through `checked_index`.
#pragma once

#include <array>
#include <cassert>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <type_traits>

// For the helpers of inner loops, whose vectors and views must stay in registers.
#define ALWAYS_INLINE inline __attribute__((always_inline))

namespace dml {

using Index = int64_t;

// The size of a CPU cache line.
constexpr Index LINE_BYTES = 64;

template <class To, class From>
ALWAYS_INLINE To bit_cast(From value) {
    static_assert(sizeof(To) == sizeof(From));
    To result;
    std::memcpy(&result, &value, sizeof result);
    return result;
}

// An array that someone else owns. Pass it by value.
//
// A `View<const T>` may be unaligned, as blocks that came over the network are. It therefore
// returns its items by value, and never a `T*`.
template <class T, int N = 1>
class View {
  public:
    using Item = std::remove_const_t<T>;
    using Byte = std::conditional_t<std::is_const_v<T>, const char, char>;
    using Shape = std::array<Index, N>;
    static constexpr Index ITEM_BYTES = sizeof(T);

    View() = default;

    View(std::conditional_t<std::is_const_v<T>, const void, void>* data, Shape shape)
        : bytes_(static_cast<Byte*>(data)), shape_(shape) {}

    // A writable view converts to a read-only one.
    template <class Writable, class = std::enable_if_t<std::is_same_v<const Writable, T>>>
    View(View<Writable, N> other) : View(other.bytes(), other.shape()) {}

    ALWAYS_INLINE Byte* bytes() const { return bytes_; }

    ALWAYS_INLINE Shape shape() const { return shape_; }

    ALWAYS_INLINE Index shape(int axis) const { return shape_[axis]; }

    // The number of items in all dimensions.
    ALWAYS_INLINE Index size() const { return shape_[0] * row_size(); }

    ALWAYS_INLINE bool empty() const { return size() == 0; }

    // Item `i` of a vector, or row `i` of an array with more dimensions.
    ALWAYS_INLINE decltype(auto) operator[](Index i) const {
        assert(0 <= i && i < shape_[0]);
        Byte* first = bytes_ + i * row_size() * ITEM_BYTES;
        if constexpr (N > 1) {
            std::array<Index, N - 1> row_shape;
            for (int axis = 1; axis < N; axis++) {
                row_shape[axis - 1] = shape_[axis];
            }
            return View<T, N - 1>(first, row_shape);
        } else if constexpr (std::is_same_v<T, const bool>) {
            return *first != 0;  // NumPy allows any byte.
        } else if constexpr (std::is_const_v<T>) {
            Item item;
            std::memcpy(&item, first, sizeof item);
            return item;
        } else {
            return *reinterpret_cast<T*>(first);
        }
    }

    // The item at one index for each dimension.
    template <class... Indices>
    ALWAYS_INLINE decltype(auto) operator()(Index i, Indices... others) const {
        static_assert(1 + sizeof...(others) == N);
        if constexpr (N == 1) {
            return (*this)[i];
        } else {
            return (*this)[i](others...);
        }
    }

    // The items or rows from `start` up to `stop`.
    ALWAYS_INLINE View slice(Index start, Index stop) const {
        assert(0 <= start && start <= stop && stop <= shape_[0]);
        Shape shape = shape_;
        shape[0] = stop - start;
        return View(bytes_ + start * row_size() * ITEM_BYTES, shape);
    }

    // The leading items, in another shape.
    template <class... Lengths>
    ALWAYS_INLINE View<T, sizeof...(Lengths)> reshape(Lengths... lengths) const {
        assert((Index{lengths} * ...) <= size());
        return {bytes_, {Index{lengths}...}};
    }

    ALWAYS_INLINE View<T> flat() const { return reshape(size()); }

    // The same bytes, as a vector of another type.
    template <class Other>
    ALWAYS_INLINE View<Other> reinterpret() const {
        return {bytes_, {size() * ITEM_BYTES / View<Other>::ITEM_BYTES}};
    }

    ALWAYS_INLINE T* begin() const {
        static_assert(!std::is_const_v<T>, "a read-only view may be unaligned");
        return reinterpret_cast<T*>(bytes_);
    }

    ALWAYS_INLINE T* end() const { return begin() + size(); }

    ALWAYS_INLINE void fill(Item value) const {
        for (T& item : *this) {
            item = value;
        }
    }

  private:
    ALWAYS_INLINE Index row_size() const {
        Index n_items = 1;
        for (int axis = 1; axis < N; axis++) {
            n_items *= shape_[axis];
        }
        return n_items;
    }

    Byte* bytes_ = nullptr;
    Shape shape_ = {};
};

// Prefetch the cache line at a flat index, which may safely be out of bounds.
template <class T, int N>
ALWAYS_INLINE void prefetch(View<T, N> array, Index at) {
    constexpr int for_reading = 0;
    constexpr int into_l2_cache = 2;  // L1 holds the data that is being processed.
    const uintptr_t address = reinterpret_cast<uintptr_t>(array.bytes()) + at * sizeof(T);
    __builtin_prefetch(reinterpret_cast<const void*>(address), for_reading, into_l2_cache);
}

}  // namespace dml
