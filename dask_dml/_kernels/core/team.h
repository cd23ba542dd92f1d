// Threads that share the tasks of one call of a kernel.
#pragma once

#include <condition_variable>
#include <exception>
#include <functional>
#include <mutex>
#include <thread>
#include <vector>

#include "core/view.h"

namespace dml {

// The calling thread and its helpers, which start when they are first needed and end with the team.
class Team {
  public:
    explicit Team(Index max_threads) : max_threads_(max_threads) {}

    Team(const Team&) = delete;
    ~Team();

    // Call `task` with each number below `n_tasks`. If tasks throw, this throws one of the errors.
    //
    // The caller takes all tasks that no helper has begun, so a busy machine does not hold it up.
    void run(Index n_tasks, const std::function<void(Index)>& task);

  private:
    using Lock = std::unique_lock<std::mutex>;

    void start_helpers(Index n_wanted);
    void help();
    void run_remaining_tasks(Lock& lock);

    Index max_threads_;
    std::vector<std::thread> helpers_;
    std::condition_variable has_work_;
    std::condition_variable has_finished_;
    std::mutex mutex_;  // guards the following members
    const std::function<void(Index)>* task_ = nullptr;
    Index n_tasks_ = 0;
    Index n_begun_ = 0;
    Index n_finished_ = 0;
    std::exception_ptr error_;
    bool is_closing_ = false;
};

}  // namespace dml
