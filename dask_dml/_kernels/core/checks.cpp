#include "core/checks.h"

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
