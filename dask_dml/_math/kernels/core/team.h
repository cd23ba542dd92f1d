// The threads that help kernels. A process has one team of them, which all calls share.
#pragma once

#include <algorithm>
#include <functional>

#include "core/view.h"

namespace dml {

// `seat` tells the threads of one call apart. It is below both `n_tasks` and `n_threads`.
using Task = std::function<void(Index number, Index seat)>;

// Call `task` with each number below `n_tasks`. If tasks throw, this throws one of the errors.
//
// Helpers join only while fewer than `n_threads` threads work for this call and others together.
// The caller takes all tasks that no helper has begun, so a busy machine does not hold it up.
void run_in_team(Index n_tasks, Index n_threads, const Task& task);

// Return how many of `n_threads` may work if each needs so much memory of its own.
inline Index limit_threads(Index n_threads, Index thread_bytes, Index max_bytes = 1 << 27) {
    return std::min(n_threads, 1 + max_bytes / (thread_bytes + 1));
}

}  // namespace dml
