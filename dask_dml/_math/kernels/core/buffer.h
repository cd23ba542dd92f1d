// Arrays that a kernel allocates for itself. If there is no memory, Python sees a MemoryError.
#pragma once

#include <new>

#include "core/view.h"

namespace dml {

// A view that owns its items, which start at a cache line. Make one with `empty` or `zeros`.
template <class T, int N = 1>
class Buffer : public View<T, N> {
  public:
    using Shape = typename View<T, N>::Shape;

    explicit Buffer(Shape shape) : View<T, N>(allocate(shape), shape) {}

    Buffer(Buffer&& other) noexcept : View<T, N>(other) { static_cast<View<T, N>&>(other) = {}; }

    ~Buffer() { ::operator delete(this->bytes(), ALIGNMENT); }

  private:
    static constexpr std::align_val_t ALIGNMENT{LINE_BYTES};

    static void* allocate(Shape shape) {
        Index n_bytes = sizeof(T);
        for (Index length : shape) {
            if (length < 0 || __builtin_mul_overflow(n_bytes, length, &n_bytes)) {
                throw std::bad_array_new_length();
            }
        }
        return ::operator new(n_bytes, ALIGNMENT);
    }
};

template <class T, class... Lengths>
Buffer<T, sizeof...(Lengths)> empty(Lengths... lengths) {
    return Buffer<T, sizeof...(Lengths)>({Index{lengths}...});
}

template <class T, class... Lengths>
Buffer<T, sizeof...(Lengths)> zeros(Lengths... lengths) {
    auto buffer = empty<T>(lengths...);
    std::memset(buffer.bytes(), 0, buffer.size() * sizeof(T));
    return buffer;
}

}  // namespace dml
