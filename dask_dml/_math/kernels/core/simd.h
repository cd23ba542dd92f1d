// A SIMD vector of eight float64 lanes, with element-wise arithmetic.
//
// A vector takes two or four registers, depending on the CPU. Because the number of lanes is always
// eight, the order of a sum is set by our code and not by the CPU.
#pragma once

#include "core/view.h"

namespace dml {

constexpr Index LANES = 8;

#ifdef __AVX2__
constexpr int REGISTER_LANES = 4;
#else
constexpr int REGISTER_LANES = 2;
#endif
constexpr int VECTOR_REGISTERS = LANES / REGISTER_LANES;

using Register = double __attribute__((vector_size(REGISTER_LANES * sizeof(double))));

struct Vector {
    Register registers[VECTOR_REGISTERS];

    ALWAYS_INLINE double operator[](int lane) const {
        return registers[lane / REGISTER_LANES][lane % REGISTER_LANES];
    }
};

// Return the vector whose register `r` is `compute(r)`.
template <class Compute>
ALWAYS_INLINE Vector from_registers(Compute compute) {
#ifdef __AVX2__
    return {{compute(0), compute(1)}};
#else
    return {{compute(0), compute(1), compute(2), compute(3)}};
#endif
}

// Return the vector whose lane `k` is `compute(k)`.
template <class Compute>
ALWAYS_INLINE Vector from_lanes(Compute compute) {
    return from_registers([&](int r) {
        const int k = r * REGISTER_LANES;
#ifdef __AVX2__
        return Register{compute(k), compute(k + 1), compute(k + 2), compute(k + 3)};
#else
        return Register{compute(k), compute(k + 1)};
#endif
    });
}

// Broadcast a scalar to all eight lanes.
ALWAYS_INLINE Vector splat(double value) {
    return from_lanes([&](int) { return value; });
}

// Return accumulators. For `{}`, gcc would clear them in memory, with a slow string instruction.
template <size_t N>
ALWAYS_INLINE std::array<Vector, N> zero_vectors() {
    std::array<Vector, N> vectors;
    for (size_t i = 0; i < N; i++) {
        vectors[i] = splat(0.0);
    }
    return vectors;
}

// Load eight consecutive float32 or float64 items, from a flat index on.
template <class T, int N>
ALWAYS_INLINE Vector load(View<T, N> array, Index at) {
    const View<const T> items = array.flat().slice(at, at + LANES);
    if constexpr (std::is_same_v<const T, const float>) {
        return from_lanes([&](int k) { return double{items[k]}; });
    } else {
        static_assert(std::is_same_v<const T, const double>);
        return from_registers([&](int r) {
            Register values;
            std::memcpy(&values, items.bytes() + r * sizeof values, sizeof values);
            return values;
        });
    }
}

// Store a register in consecutive items.
ALWAYS_INLINE void store(View<double> array, Index at, Register values) {
    std::memcpy(array.slice(at, at + REGISTER_LANES).bytes(), &values, sizeof values);
}

// Store a vector in eight consecutive items, from a flat index on.
template <int N>
ALWAYS_INLINE void store(View<double, N> array, Index at, Vector values) {
    const View<double> items = array.flat().slice(at, at + LANES);
    for (int r = 0; r < VECTOR_REGISTERS; r++) {
        const Register part = values.registers[r];
        std::memcpy(items.bytes() + r * sizeof part, &part, sizeof part);
    }
}

ALWAYS_INLINE Vector operator+(Vector a, Vector b) {
    return from_registers([&](int r) { return a.registers[r] + b.registers[r]; });
}

ALWAYS_INLINE Vector operator-(Vector a, Vector b) {
    return from_registers([&](int r) { return a.registers[r] - b.registers[r]; });
}

ALWAYS_INLINE Vector operator*(Vector a, Vector b) {
    return from_registers([&](int r) { return a.registers[r] * b.registers[r]; });
}

ALWAYS_INLINE Vector operator/(Vector a, Vector b) {
    return from_registers([&](int r) { return a.registers[r] / b.registers[r]; });
}

ALWAYS_INLINE void operator+=(Vector& a, Vector b) {
    a = a + b;
}

// Add a vector to eight consecutive items, from a flat index on.
template <int N>
ALWAYS_INLINE void add_to(View<double, N> array, Index at, Vector values) {
    store(array, at, load(array, at) + values);
}

// Combine the first `count` lanes of `values` with the remaining lanes of `others`.
ALWAYS_INLINE Vector blend(Vector values, Vector others, Index count) {
    const Vector lanes = from_lanes([](int k) { return static_cast<double>(k); });
    return from_registers([&](int r) {
        const auto is_kept = lanes.registers[r] < static_cast<double>(count);
        return is_kept ? values.registers[r] : others.registers[r];
    });
}

// Return the element-wise minimum, taking `b` wherever either value is NaN.
ALWAYS_INLINE Vector minimum(Vector a, Vector b) {
    return from_registers([&](int r) {
        return a.registers[r] < b.registers[r] ? a.registers[r] : b.registers[r];
    });
}

// Return the element-wise maximum, taking `b` wherever either value is NaN.
ALWAYS_INLINE Vector maximum(Vector a, Vector b) {
    return from_registers([&](int r) {
        return a.registers[r] > b.registers[r] ? a.registers[r] : b.registers[r];
    });
}

// Sum the eight lanes pairwise: first adjacent lanes, then adjacent partial sums.
ALWAYS_INLINE double total(Vector v) {
    return ((v[0] + v[1]) + (v[2] + v[3])) + ((v[4] + v[5]) + (v[6] + v[7]));
}

#ifdef __AVX2__

// Return the sum of the lanes of each argument, in the order of `total`.
ALWAYS_INLINE Register sum_each(Register a, Register b, Register c, Register d) {
    const Register ab = Register{a[0], b[0], a[2], b[2]} + Register{a[1], b[1], a[3], b[3]};
    const Register cd = Register{c[0], d[0], c[2], d[2]} + Register{c[1], d[1], c[3], d[3]};
    return Register{ab[0], ab[1], cd[0], cd[1]} + Register{ab[2], ab[3], cd[2], cd[3]};
}

// Return the `total` of each vector, in one register.
ALWAYS_INLINE Register totals(const std::array<Vector, REGISTER_LANES>& vectors) {
    const auto& [a, b, c, d] = vectors;
    return sum_each(a.registers[0], b.registers[0], c.registers[0], d.registers[0]) +
           sum_each(a.registers[1], b.registers[1], c.registers[1], d.registers[1]);
}

#else

// Return the sum of the lanes of each argument.
ALWAYS_INLINE Register sum_each(Register a, Register b) {
    return Register{a[0], b[0]} + Register{a[1], b[1]};
}

// Return the `total` of each vector, in one register.
ALWAYS_INLINE Register totals(const std::array<Vector, REGISTER_LANES>& vectors) {
    const auto& a = vectors[0].registers;
    const auto& b = vectors[1].registers;
    return (sum_each(a[0], b[0]) + sum_each(a[1], b[1])) +
           (sum_each(a[2], b[2]) + sum_each(a[3], b[3]));
}

#endif

// Return the `total` of each of eight vectors, as one vector.
ALWAYS_INLINE Vector totals(const std::array<Vector, LANES>& vectors) {
    return from_registers([&](int r) {
        std::array<Vector, REGISTER_LANES> group;
        for (int k = 0; k < REGISTER_LANES; k++) {
            group[k] = vectors[r * REGISTER_LANES + k];
        }
        return totals(group);
    });
}

// Round a length up to whole vectors.
ALWAYS_INLINE Index pad_length(Index length) {
    return (length + LANES - 1) / LANES * LANES;
}

}  // namespace dml
