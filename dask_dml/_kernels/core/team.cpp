#include "core/team.h"

#include <algorithm>
#include <system_error>
#include <utility>

#include "core/checks.h"

namespace dml {

Team::~Team() {
    {
        const Lock lock(mutex_);
        is_closing_ = true;
    }
    has_work_.notify_all();
    for (std::thread& helper : helpers_) {
        helper.join();
    }
}

void Team::run(Index n_tasks, const std::function<void(Index)>& task) {
    const Index n_helpers = std::min(n_tasks, max_threads_) - 1;
    Lock lock(mutex_);
    start_helpers(n_helpers);
    task_ = &task;
    n_tasks_ = n_tasks;
    n_begun_ = 0;
    n_finished_ = 0;
    for (Index i = 0; i < n_helpers; i++) {
        has_work_.notify_one();
    }
    run_remaining_tasks(lock);
    has_finished_.wait(lock, [&] { return n_finished_ == n_tasks_; });
    if (error_) {
        std::rethrow_exception(std::exchange(error_, nullptr));
    }
}

void Team::start_helpers(Index n_wanted) {
    try {
        while (static_cast<Index>(helpers_.size()) < n_wanted) {
            helpers_.emplace_back([this] { help(); });
        }
    } catch (const std::system_error&) {
        max_threads_ = helpers_.size() + 1;  // The system allows no more.
    }
}

void Team::help() {
    if (!prepare_to_throw()) {
        return;  // The others take its tasks.
    }
    Lock lock(mutex_);
    while (!is_closing_) {
        has_work_.wait(lock, [&] { return is_closing_ || n_begun_ < n_tasks_; });
        run_remaining_tasks(lock);
        has_finished_.notify_one();
    }
}

void Team::run_remaining_tasks(Lock& lock) {
    while (n_begun_ < n_tasks_) {
        const Index number = n_begun_++;
        lock.unlock();
        try {
            (*task_)(number);
            lock.lock();
        } catch (...) {
            lock.lock();
            error_ = std::current_exception();
        }
        n_finished_++;
    }
}

}  // namespace dml
