// The statistics of columns that dense, sparse and categorical blocks compute in a single pass.
#pragma once

#include "core/view.h"

namespace dml {

// The rows of an array of column statistics, which has the shape (4, p). Storing each statistic as
// a contiguous row allows SIMD loads.
enum Moment : Index { SUM, SUM_SQUARES, MINIMUM, MAXIMUM, N_MOMENTS };

}  // namespace dml
