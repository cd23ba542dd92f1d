// Scores a tile of rows against many centers in float32.
//
// The score of a row x for a center c is `|c|**2 / 2 - x @ c`. Each lane of a register holds one
// row, so the best center is tracked without any horizontal step, and the width of the registers
// does not change any result.
#pragma once

#include <algorithm>
#include <limits>

#include "core/buffer.h"
#include "core/simd.h"

namespace dml {

class TileScores {
  public:
    static constexpr Index N_ROWS = 32;
    // With two registers of rows, this many centers keep a CPU's multipliers busy.
    static constexpr Index PANEL_CENTERS = 4;

    explicit TileScores(Index n_features)
        : columns_(empty<Floats>(pad_length(n_features), N_REGISTERS)) {}

    // Find the two lowest scores of each row.
    //
    // - `rows` has the shape (32, p), padded with zeros to whole vectors.
    // - `panels` holds the negated centers in groups of four, each transposed: (groups, p, 4).
    // - `half_squares` is `|c|**2 / 2`, which is infinite for the centers that pad the last group.
    void compute(
        View<const double, 2> rows, View<const float, 3> panels, View<const float> half_squares
    ) {
        transpose(rows);
        for (Index first = 0; first < N_REGISTERS; first += REGISTERS_AT_ONCE) {
            rank_centers(first, panels, half_squares);
        }
    }

    // The center with the lowest score.
    Index best(Index row) const { return rankings_[row / WIDTH].labels[row % WIDTH]; }

    // How much lower its score is than any other.
    float lead(Index row) const {
        const TwoLowest& ranking = rankings_[row / WIDTH];
        return ranking.second[row % WIDTH] - ranking.lowest[row % WIDTH];
    }

    float row_square(Index row) const { return row_squares_[row / WIDTH][row % WIDTH]; }

  private:
    using Floats = float __attribute__((vector_size(sizeof(Register))));
    using Labels = int32_t __attribute__((vector_size(sizeof(Register))));
    static constexpr Index WIDTH = sizeof(Floats) / sizeof(float);
    static constexpr Index N_REGISTERS = N_ROWS / WIDTH;
    static constexpr Index REGISTERS_AT_ONCE = 2;

    // Each row's two lowest scores so far, and the label of the lowest.
    struct TwoLowest {
        Floats lowest = Floats{} + std::numeric_limits<float>::infinity();
        Floats second = lowest;
        Labels labels = {};

        ALWAYS_INLINE void update(Floats scores, int32_t label) {
            const auto is_lowest = scores < lowest;
            const Floats loser = is_lowest ? lowest : scores;
            second = loser < second ? loser : second;
            lowest = is_lowest ? scores : lowest;
            labels = is_lowest ? Labels{} + label : labels;
        }
    };

    // Four items of a row, or of a column.
    using Quad = float __attribute__((vector_size(4 * sizeof(float))));

    // Fill `columns_` and `row_squares_`.
    void transpose(View<const double, 2> rows) {
        const View<Quad> quads = columns_.reinterpret<Quad>();
        constexpr Index n_quads = N_ROWS / 4;  // of a column
        for (Index i = 0; i < N_ROWS; i += 4) {
            for (Index j = 0; j < columns_.shape(0); j += 4) {
                const auto read = [&](Index row) {
                    const View<const double> x = rows[row].slice(j, j + 4);
                    return Quad{float(x[0]), float(x[1]), float(x[2]), float(x[3])};
                };
                const Quad a = read(i);
                const Quad b = read(i + 1);
                const Quad c = read(i + 2);
                const Quad d = read(i + 3);
                // Compilers turn these into eight shuffles.
                const Quad low_ab = {a[0], b[0], a[1], b[1]};
                const Quad low_cd = {c[0], d[0], c[1], d[1]};
                const Quad high_ab = {a[2], b[2], a[3], b[3]};
                const Quad high_cd = {c[2], d[2], c[3], d[3]};
                const Index at = j * n_quads + i / 4;
                quads[at] = Quad{low_ab[0], low_ab[1], low_cd[0], low_cd[1]};
                quads[at + n_quads] = Quad{low_ab[2], low_ab[3], low_cd[2], low_cd[3]};
                quads[at + 2 * n_quads] = Quad{high_ab[0], high_ab[1], high_cd[0], high_cd[1]};
                quads[at + 3 * n_quads] = Quad{high_ab[2], high_ab[3], high_cd[2], high_cd[3]};
            }
        }
        const View<Floats, 2> columns = columns_;
        Floats squares[N_REGISTERS] = {};
        for (Index j = 0; j < columns.shape(0); j++) {
            for (Index r = 0; r < N_REGISTERS; r++) {
                squares[r] += columns(j, r) * columns(j, r);
            }
        }
        std::copy_n(squares, N_REGISTERS, row_squares_);
    }

    // Fill `rankings_` for the registers from `first` on.
    void rank_centers(Index first, View<const float, 3> panels, View<const float> half_squares) {
        const View<Floats, 2> columns = columns_;
        TwoLowest rankings[REGISTERS_AT_ONCE];
        for (Index panel = 0; panel < panels.shape(0); panel++) {
            const Index first_center = panel * PANEL_CENTERS;
            const View<const float> negated = panels[panel].flat();
            Floats scores[PANEL_CENTERS][REGISTERS_AT_ONCE];
            for (Index c = 0; c < PANEL_CENTERS; c++) {
                for (Index r = 0; r < REGISTERS_AT_ONCE; r++) {
                    scores[c][r] = half_squares[first_center + c] - Floats{};
                }
            }
            for (Index j = 0; j < panels.shape(1); j++) {
                for (Index c = 0; c < PANEL_CENTERS; c++) {
                    for (Index r = 0; r < REGISTERS_AT_ONCE; r++) {
                        scores[c][r] += negated[j * PANEL_CENTERS + c] * columns(j, first + r);
                    }
                }
            }
            for (Index c = 0; c < PANEL_CENTERS; c++) {
                for (Index r = 0; r < REGISTERS_AT_ONCE; r++) {
                    rankings[r].update(scores[c][r], first_center + c);
                }
            }
        }
        for (Index r = 0; r < REGISTERS_AT_ONCE; r++) {
            rankings_[first + r] = rankings[r];
        }
    }

    Buffer<Floats, 2> columns_;  // the transposed tile
    Floats row_squares_[N_REGISTERS] = {};
    TwoLowest rankings_[N_REGISTERS];
};

}  // namespace dml
