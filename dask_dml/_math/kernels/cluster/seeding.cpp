// Chooses k of some weighted points as centers: by greedy k-means++, and then by local search.
//
// A point is not compared with a candidate that the triangle inequality puts beyond its two nearest
// centers. See cluster/_seeding.py for the references.
#include <algorithm>

#include "cluster/assignment.h"
#include "core/bisect.h"
#include "core/buffer.h"
#include "core/elementary.h"
#include "matrix/csr.h"

namespace dml {
namespace {

// Candidates take turns on this many points, which meanwhile stay in the cache.
constexpr Index TILE_POINTS = 32;

// Rows that are padded with zeros to whole vectors.
struct DensePoints {
    View<const double, 2> rows;
    FIELDS(rows)

    Index size() const { return rows.shape(0); }

    void check() const { require(rows.shape(1) % LANES == 0, "rows must be padded"); }

    // Measures squared distances from one of the points.
    class Ruler {
      public:
        explicit Ruler(const DensePoints& points) : rows_(points.rows) {}

        void start_at(Index point) { start_ = rows_[point]; }

        ALWAYS_INLINE double measure(Index point) const {
            return compute_distance2(rows_[point], start_);
        }

      private:
        View<const double, 2> rows_;
        View<const double> start_;
    };
};

// Rows in canonical format, whose full columns have been moved close to zero.
struct SparsePoints {
    CsrRows<double, int64_t> rows;
    FIELDS(rows)

    Index size() const { return rows.n_rows(); }

    void check() const { require(rows.n_columns >= 0, "n_columns must not be negative"); }

    class Ruler {
      public:
        explicit Ruler(const SparsePoints& points)
            : rows_(points.rows), values_(zeros<double>(rows_.n_columns)) {}

        void start_at(Index point) {
            for (Index at = 0; at < start_.size(); at++) {
                values_[start_.column(at)] = 0.0;
            }
            start_ = rows_[point];
            square_ = 0.0;
            for (Index at = 0; at < start_.size(); at++) {
                values_[start_.column(at)] = start_.value(at);
                square_ += start_.value(at) * start_.value(at);
            }
        }

        ALWAYS_INLINE double measure(Index point) const {
            const auto row = rows_[point];
            double in_stored = 0.0;
            double covered = 0.0;
            for (Index at = 0; at < row.size(); at++) {
                const double start = values_[row.column(at)];
                in_stored += (row.value(at) - start) * (row.value(at) - start);
                covered += start * start;
            }
            return in_stored + positive(square_ - covered);
        }

      private:
        CsrRows<double, int64_t> rows_;
        Buffer<double> values_;  // the start, as a dense row
        CsrRow<double, int64_t> start_ = {};
        double square_ = 0.0;
    };
};

// A point's two nearest centers, and its squared distances from them.
struct TwoNearest {
    double first = INF;
    double second = INF;
    int32_t first_center = 0;
    int32_t second_center = 0;

    ALWAYS_INLINE void offer(double distance2, int32_t center) {
        const bool is_first = distance2 < first;
        const bool is_second = distance2 < second;
        second_center = is_first ? first_center : is_second ? center : second_center;
        first_center = is_first ? center : first_center;
        second = std::min(second, std::max(first, distance2));
        first = std::min(first, distance2);
    }
};

template <class Points>
class Seeder {
  public:
    Seeder(const Points& points, View<const double> weight, View<int64_t> centers, Index n_trials)
        : weight_(weight),
          centers_(centers),
          nearest_(points.size()),
          cumulative_(points.size()),
          distances_(empty<double>(n_trials, points.size())),
          to_centers_(zeros<double>(n_trials, centers.size())) {
        for (Index trial = 0; trial < n_trials; trial++) {
            rulers_.emplace_back(points);
        }
        accumulate([](const TwoNearest&) { return 1.0; });
    }

    // Draw a candidate for each random number, and add the one that lowers the inertia most.
    void add_center(View<const double> uniform) {
        const std::vector<Index> candidates = measure_candidates(uniform);
        Index best = 0;
        double best_inertia = INF;
        for (Index trial = 0; trial < uniform.size(); trial++) {
            const double inertia = compute_inertia_with(distances_[trial]);
            best = inertia < best_inertia ? trial : best;
            best_inertia = std::min(inertia, best_inertia);
        }
        centers_[n_centers_] = candidates[best];
        for (Index i = 0; i < n_points(); i++) {
            nearest_[i].offer(distances_(best, i), n_centers_);
        }
        n_centers_++;
        accumulate([](const TwoNearest& each) { return each.first; });
    }

    // Replace the least useful center with a drawn candidate, if that lowers the inertia.
    void try_swap(View<const double> uniform) {
        const Index candidate = measure_candidates(uniform)[0];
        const View<double> distances = distances_[0];
        std::vector<double> removal_costs(n_centers_);
        for (Index i = 0; i < n_points(); i++) {
            const TwoNearest& each = nearest_[i];
            const double added = std::min(each.second, distances[i]);
            removal_costs[each.first_center] +=
                weight_[i] * (added - std::min(each.first, distances[i]));
        }
        const auto cheapest = std::min_element(removal_costs.begin(), removal_costs.end());
        if (compute_inertia_with(distances) + *cheapest < cumulative_.back()) {
            replace_center(cheapest - removal_costs.begin(), candidate, distances);
        }
    }

  private:
    Index n_points() const { return nearest_.size(); }

    // Set the chances with which points are drawn.
    template <class Chance>
    void accumulate(Chance get_chance) {
        double total = 0.0;
        for (Index i = 0; i < n_points(); i++) {
            total += weight_[i] * get_chance(nearest_[i]);
            cumulative_[i] = total;
        }
    }

    // Draw candidates, and fill a row of `distances_` for each. It is infinite where it is too
    // large to matter.
    std::vector<Index> measure_candidates(View<const double> uniform) {
        std::vector<Index> candidates;
        for (Index trial = 0; trial < uniform.size(); trial++) {
            const double limit = uniform[trial] * cumulative_.back();
            const auto is_passed = [&](Index i) { return cumulative_[i] <= limit; };
            candidates.push_back(bisect(n_points() - 1, is_passed));
            rulers_[trial].start_at(candidates.back());
            for (Index center = 0; center < n_centers_; center++) {
                to_centers_(trial, center) = rulers_[trial].measure(centers_[center]);
            }
        }
        for (Index start = 0; start < n_points(); start += TILE_POINTS) {
            for (Index trial = 0; trial < uniform.size(); trial++) {
                measure_tile(trial, start, std::min(start + TILE_POINTS, n_points()));
            }
        }
        return candidates;
    }

    void measure_tile(Index trial, Index start, Index stop) const {
        const View<double> distances = distances_[trial];
        const View<double> to_centers = to_centers_[trial];
        std::array<Index, TILE_POINTS> near_points;
        Index n_near = 0;
        for (Index i = start; i < stop; i++) {
            // The sum of two distances is at most the root of twice the sum of their squares.
            const TwoNearest& each = nearest_[i];
            near_points[n_near] = i;
            n_near += to_centers[each.first_center] < 2.0 * (each.first + each.second);
            distances[i] = INF;
        }
        for (Index k = 0; k < n_near; k++) {
            distances[near_points[k]] = rulers_[trial].measure(near_points[k]);
        }
    }

    double compute_inertia_with(View<double> distances) const {
        double inertia = 0.0;
        for (Index i = 0; i < n_points(); i++) {
            inertia += weight_[i] * std::min(nearest_[i].first, distances[i]);
        }
        return inertia;
    }

    void replace_center(int32_t replaced, Index candidate, View<double> distances) {
        centers_[replaced] = candidate;
        for (Index i = 0; i < n_points(); i++) {
            TwoNearest& each = nearest_[i];
            if (each.first_center != replaced && each.second_center != replaced) {
                each.offer(distances[i], replaced);
                continue;
            }
            each = {};
            rulers_[0].start_at(i);
            for (Index center = 0; center < n_centers_; center++) {
                each.offer(rulers_[0].measure(centers_[center]), center);
            }
        }
        accumulate([](const TwoNearest& each) { return each.first; });
    }

    View<const double> weight_;
    View<int64_t> centers_;
    Index n_centers_ = 0;
    std::vector<TwoNearest> nearest_;
    std::vector<double> cumulative_;  // the running sum of the points' chances
    // For each candidate: its ruler, and its squared distances from the points and the centers.
    std::vector<typename Points::Ruler> rulers_;
    Buffer<double, 2> distances_;
    Buffer<double, 2> to_centers_;
};

// Write the indices of the `centers`.
//
// The random numbers lie in [0, 1): a row of `trials` for each center, and one number for each
// swap.
template <class Points>
void choose_seeds(
    const Points& points,
    View<const double> weight,
    View<const double, 2> trials,
    View<const double> swaps,
    View<int64_t> centers
) {
    points.check();
    require_shape("weight", weight, {points.size()});
    require_shape("trials", trials, {centers.size(), trials.shape(1)});
    require(points.size() > 0 && !trials.empty(), "there must be a point, a center and a trial");

    Seeder<Points> seeder(points, weight, centers, trials.shape(1));
    seeder.add_center(trials[0].slice(0, 1));
    for (Index center = 1; center < centers.size(); center++) {
        seeder.add_center(trials[center]);
    }
    for (Index swap = 0; swap < swaps.size(); swap++) {
        seeder.try_swap(swaps.slice(swap, swap + 1));
    }
}

}  // namespace

void bind_seeding(Module& module) {
    module.add_kernel<choose_seeds<DensePoints>, choose_seeds<SparsePoints>>(
        "choose_seeds", "points, weight, trials, swaps, centers"
    );
}

}  // namespace dml
