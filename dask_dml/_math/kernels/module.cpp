// The contents of the Python module. __init__.pyi gives their types.
#include "core/binding.h"

// With 32 bits, the size of a buffer could wrap around, and x86 would keep excess precision.
static_assert(sizeof(void*) == 8, "dask_dml needs a 64-bit Python");

namespace dml {

// Each of these stands at the end of the file with its kernels.

// loss/
void bind_losses(Module& module);

// matrix/
void bind_moments(Module& module);
void bind_products(Module& module);
void bind_sparse(Module& module);
void bind_codes(Module& module);
void bind_keys(Module& module);

// tables/
void bind_texts(Module& module);
void bind_formats(Module& module);
void bind_target_sums(Module& module);
void bind_counts(Module& module);
void bind_values(Module& module);

// linear/
void bind_dense_sums(Module& module);
void bind_wide_sums(Module& module);
void bind_steps(Module& module);
void bind_gains(Module& module);

// cluster/ and recommendation/
void bind_dense_assignment(Module& module);
void bind_sparse_assignment(Module& module);
void bind_seeding(Module& module);
void bind_factors(Module& module);
void bind_ranking(Module& module);

// trees/, for growing them
void bind_sampling(Module& module);
void bind_gradients(Module& module);
void bind_partition(Module& module);
void bind_scales(Module& module);
void bind_open_blocks(Module& module);
void bind_splits(Module& module);
void bind_selection(Module& module);
void bind_boosting(Module& module);

// trees/, for forests and predictions
void bind_bootstrap(Module& module);
void bind_sparse_histograms(Module& module);
void bind_bagging(Module& module);
void bind_thresholds(Module& module);
void bind_bins(Module& module);
void bind_predictions(Module& module);
void bind_shapley(Module& module);

namespace {

// Whether this CPU and its operating system can run the module that is built with AVX2.
bool supports_avx2() {
#ifdef __x86_64__
    struct Features {
        unsigned eax, ebx, ecx, edx;
    };
    const auto cpuid = [](unsigned leaf) {
        Features out;
        __asm__("cpuid"
                : "=a"(out.eax), "=b"(out.ebx), "=c"(out.ecx), "=d"(out.edx)
                : "a"(leaf), "c"(0));
        return out;
    };
    const auto has_all = [](unsigned flags, unsigned wanted) { return (flags & wanted) == wanted; };
    // The numbers are those of Intel's Software Developer's Manual.
    constexpr unsigned extended_leaf = 7;
    constexpr unsigned popcnt = 1u << 23;
    constexpr unsigned osxsave = 1u << 27;
    constexpr unsigned avx = 1u << 28;
    constexpr unsigned bmi1 = 1u << 3;
    constexpr unsigned avx2 = 1u << 5;
    constexpr unsigned bmi2 = 1u << 8;
    constexpr unsigned xmm_and_ymm = 0b110;
    if (cpuid(0).eax < extended_leaf || !has_all(cpuid(1).ecx, popcnt | osxsave | avx)) {
        return false;
    }
    unsigned saved_registers;
    __asm__ volatile("xgetbv" : "=a"(saved_registers) : "c"(0) : "edx");
    return has_all(saved_registers, xmm_and_ymm) &&
           has_all(cpuid(extended_leaf).ebx, bmi1 | avx2 | bmi2);
#else
    return false;
#endif
}

}  // namespace

void fill_module(Module& module) {
    module.add_constant("SOURCE_DIGEST", SOURCE_DIGEST);  // build_kernels.py defines this.
    module.add_kernel<supports_avx2>("supports_avx2", "");

    // loss/
    bind_losses(module);

    // matrix/
    bind_moments(module);
    bind_products(module);
    bind_sparse(module);
    bind_codes(module);
    bind_keys(module);

    // tables/
    bind_texts(module);
    bind_formats(module);
    bind_target_sums(module);
    bind_counts(module);
    bind_values(module);

    // linear/
    bind_dense_sums(module);
    bind_wide_sums(module);
    bind_steps(module);
    bind_gains(module);

    // cluster/ and recommendation/
    bind_dense_assignment(module);
    bind_sparse_assignment(module);
    bind_seeding(module);
    bind_factors(module);
    bind_ranking(module);

    // trees/, for growing them
    bind_sampling(module);
    bind_gradients(module);
    bind_partition(module);
    bind_scales(module);
    bind_open_blocks(module);
    bind_splits(module);
    bind_selection(module);
    bind_boosting(module);

    // trees/, for forests and predictions
    bind_bootstrap(module);
    bind_sparse_histograms(module);
    bind_bagging(module);
    bind_thresholds(module);
    bind_bins(module);
    bind_predictions(module);
    bind_shapley(module);
}

}  // namespace dml
