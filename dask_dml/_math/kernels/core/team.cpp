#include "core/team.h"

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <exception>
#include <memory>
#include <mutex>
#include <system_error>
#include <thread>
#include <vector>

#include "core/checks.h"

namespace dml {
namespace {

// The next step of a kernel usually follows sooner than a sleeping thread would wake up.
constexpr std::chrono::microseconds POLLING_TIME{100};
// A helper ends after this long without work, so that none outlasts a fit.
constexpr std::chrono::milliseconds IDLE_TIME{200};

template <class Condition>
void poll_briefly(Condition is_met) {
    const auto deadline = std::chrono::steady_clock::now() + POLLING_TIME;
    while (!is_met() && std::chrono::steady_clock::now() < deadline) {
        std::this_thread::yield();
    }
}

// One call of `run_in_team`.
struct Job {
    const Task& task;
    Index n_tasks;
    Index max_threads;
    Index n_seats_taken = 0;
    Index n_begun = 0;
    std::atomic<Index> n_finished = 0;
    std::exception_ptr error = nullptr;

    Index n_seats() const { return std::min(n_tasks, max_threads); }

    bool is_finished() const { return n_finished == n_tasks; }
};

class Team {
  public:
    // A forked process has none of its parent's threads, and abandons that team with its locks.
    // No team is ever destroyed, since its helpers may still be idling when the process exits.
    static Team& of_this_process() {
        static std::atomic<Team*> latest = nullptr;
        Team* team = latest;
        if (team && team->process_ == getpid()) {
            return *team;
        }
        auto created = std::make_unique<Team>();
        return latest.compare_exchange_strong(team, created.get()) ? *created.release() : *team;
    }

    void run(Job& job) {
        Lock lock(mutex_);
        start_helpers(job.n_seats() - 1);
        jobs_.push_back(&job);
        n_posted_++;
        for (Index i = 1; i < job.n_seats(); i++) {
            has_work_.notify_one();
        }
        work_on(job, lock);
        jobs_.erase(std::find(jobs_.begin(), jobs_.end(), &job));
        if (!job.is_finished()) {
            lock.unlock();
            poll_briefly([&] { return job.is_finished(); });
            lock.lock();
            has_finished_.wait(lock, [&] { return job.is_finished(); });
        }
    }

  private:
    using Lock = std::unique_lock<std::mutex>;

    void start_helpers(Index n_wanted) {
        try {
            for (; n_helpers_ < n_wanted; n_helpers_++) {
                std::thread([this] { help(); }).detach();
            }
        } catch (const std::system_error&) {
            return;  // The system allows no more, so the others take their tasks.
        }
    }

    Job* find_job() const {
        for (Job* job : jobs_) {
            const bool has_seat = job->n_seats_taken < job->n_seats();
            if (job->n_begun < job->n_tasks && has_seat && n_working_ < job->max_threads) {
                return job;
            }
        }
        return nullptr;
    }

    void help() {
        const bool is_fit_to_work = prepare_to_throw();
        Lock lock(mutex_);
        while (is_fit_to_work && has_work_.wait_for(lock, IDLE_TIME, [&] { return find_job(); })) {
            work_on(*find_job(), lock);
            has_finished_.notify_all();
            const uint64_t n_seen = n_posted_;
            if (!find_job()) {
                lock.unlock();
                poll_briefly([&] { return n_posted_ != n_seen; });
                lock.lock();
            }
        }
        n_helpers_--;
    }

    void work_on(Job& job, Lock& lock) {
        const Index seat = job.n_seats_taken++;
        n_working_++;
        while (job.n_begun < job.n_tasks) {
            const Index number = job.n_begun++;
            lock.unlock();
            try {
                job.task(number, seat);
                lock.lock();
            } catch (...) {
                lock.lock();
                job.error = std::current_exception();
            }
            job.n_finished++;
        }
        n_working_--;
    }

    const decltype(getpid()) process_ = getpid();
    std::condition_variable has_work_;
    std::condition_variable has_finished_;
    std::mutex mutex_;  // guards the following members, and the jobs
    std::vector<Job*> jobs_;
    std::atomic<uint64_t> n_posted_ = 0;
    Index n_helpers_ = 0;
    Index n_working_ = 0;  // helpers and callers
};

}  // namespace

void run_in_team(Index n_tasks, Index n_threads, const Task& task) {
    if (std::min(n_tasks, n_threads) <= 1) {
        for (Index number = 0; number < n_tasks; number++) {
            task(number, 0);
        }
        return;
    }
    Job job{task, n_tasks, n_threads};
    Team::of_this_process().run(job);
    if (job.error) {
        std::rethrow_exception(job.error);
    }
}

}  // namespace dml
