#include "core/checks.h"

#include <cstdlib>
#include <exception>
#include <stdexcept>
#include <string>

namespace dml {
namespace {

std::string format_shape(int ndim, const Index* shape) {
    std::string text = "(" + std::to_string(shape[0]);
    for (int axis = 1; axis < ndim; axis++) {
        text += ", " + std::to_string(shape[axis]);
    }
    return text + (ndim == 1 ? ",)" : ")");
}

}  // namespace

bool prepare_to_throw() noexcept {
    // If malloc cannot give a thread a heap, each of its few small requests takes a whole page.
    constexpr size_t ROOM_BYTES = 16384;
    // Without `volatile`, the compiler would remove both calls.
    void* volatile room = std::malloc(ROOM_BYTES);
    if (!room) {
        return false;
    }
    std::free(room);
    [[maybe_unused]] const volatile int n_exceptions = std::uncaught_exceptions();
    return true;
}

void refuse(const char* message) {
    throw std::invalid_argument(message);
}

void refuse_index(const char* name, Index index, Index length) {
    throw std::invalid_argument(
        std::string(name) + " holds the index " + std::to_string(index) +
        ", but it must be at least 0 and below " + std::to_string(length)
    );
}

void refuse_shape(const char* name, int ndim, const Index* found, const Index* expected) {
    throw std::invalid_argument(
        std::string(name) + " has the shape " + format_shape(ndim, found) + ", but must have " +
        format_shape(ndim, expected)
    );
}

}  // namespace dml
