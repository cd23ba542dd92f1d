// Checks of a kernel's arguments. A check that fails raises a ValueError in Python.
#pragma once

#include "core/view.h"

namespace dml {

// Return whether this thread may throw, and so run a kernel. It may not if there is no memory left.
//
// A thread's first exception allocates thread-local data, and glibc ends the process if that fails.
// This allocates the data beforehand, once it has seen that there is room.
bool prepare_to_throw() noexcept;

[[noreturn]] void refuse(const char* message);
[[noreturn]] void refuse_index(const char* name, Index index, Index length);
[[noreturn]] void refuse_shape(
    const char* name, int ndim, const Index* found, const Index* expected
);

ALWAYS_INLINE void require(bool condition, const char* message) {
    if (!condition) {
        refuse(message);
    }
}

template <class T, int N>
void require_shape(const char* name, View<T, N> array, typename View<T, N>::Shape expected) {
    const auto found = array.shape();
    if (found != expected) {
        refuse_shape(name, N, found.data(), expected.data());
    }
}

// For an optional vector, such as the weights, which is empty if it is not given.
template <class T>
void require_length_or_empty(const char* name, View<T> vector, Index length) {
    if (!vector.empty()) {
        require_shape(name, vector, {length});
    }
}

// Return `index`, which was read from the array `name`, if it is in the range [0, length).
ALWAYS_INLINE Index checked_index(const char* name, Index index, Index length) {
    if (static_cast<uint64_t>(index) >= static_cast<uint64_t>(length)) {
        refuse_index(name, index, length);
    }
    return index;
}

}  // namespace dml
